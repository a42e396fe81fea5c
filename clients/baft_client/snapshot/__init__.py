"""The snapshot lifecycle: register tensors, copy them into a slot, check and seal it."""
