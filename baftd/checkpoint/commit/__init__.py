"""The coordinator's state machine: when a step commits in each tier."""
