"""One job's state on this node, and the components that carry out its state machine's commands."""
