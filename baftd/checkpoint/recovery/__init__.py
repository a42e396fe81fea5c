"""Restore planning: which checkpoint to resume from and where each shard comes from."""
