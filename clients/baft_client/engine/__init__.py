"""Copy engines that move tensors into a slot in the background: native (C) and a Python fallback."""
