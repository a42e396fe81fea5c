"""Writing checkpoints to the durable tier, finalizing them and applying retention."""
