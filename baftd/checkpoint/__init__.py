"""The checkpoint model and its state machines. Nothing in this package performs I/O or reads a clock."""
