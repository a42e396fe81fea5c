"""Loading a checkpoint that was saved with another layout. Most restarts do not, so this is imported on first use."""
