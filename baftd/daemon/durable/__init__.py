"""The daemon's own uses of the durable tier: persisting on demand, after a crash and before a stop."""
