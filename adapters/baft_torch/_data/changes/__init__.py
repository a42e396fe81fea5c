"""Find out whether loading changes state that a checkpoint omits. `watch` is the entry point."""
