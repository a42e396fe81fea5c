"""Finding out whether a job's snapshots are good: finite tensors, equal replicas and applied updates."""
