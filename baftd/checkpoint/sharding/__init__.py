"""Tensor layouts: index ranges, device meshes and which rank holds which range."""
