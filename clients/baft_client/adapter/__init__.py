"""Framework-independent helpers for the PyTorch and MindSpore adapters."""
