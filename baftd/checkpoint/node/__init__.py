"""The per-node state machine of a job: slot lifecycle, reports and replication."""
