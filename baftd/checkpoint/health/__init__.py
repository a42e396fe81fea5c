"""Health indicators of a running job: stalled commits, the equality of replicas, and the cost of losing a node."""
