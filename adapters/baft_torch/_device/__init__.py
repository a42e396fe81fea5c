"""Tensors as bytes, and copies from accelerators."""
