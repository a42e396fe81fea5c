"""Follow the script through its loop over `ckpt.batches()`: the end of each step, and the work between epochs."""
