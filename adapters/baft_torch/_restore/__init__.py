"""Loading a checkpoint into live objects, with or without resharding."""
