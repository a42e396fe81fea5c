"""Read-only queries behind `baftd status`, `list`, `show`, `verify` and `plan`."""
