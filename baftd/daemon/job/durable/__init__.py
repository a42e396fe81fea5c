"""A job's durable writes on this node. `write` has one in order, and the other modules are its parts."""
