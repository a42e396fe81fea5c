"""Pin, fork and remove checkpoints on all nodes of a cluster."""
