"""Shared memory on one node: slot files, control pages, journals and process liveness."""
