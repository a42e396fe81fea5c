"""Loading a checkpoint into live objects. `resume` has the steps in order, and the other modules carry them out."""
