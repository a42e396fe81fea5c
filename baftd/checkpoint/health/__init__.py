"""Health indicators of a running job: stalled commits and the cost of losing a node."""
