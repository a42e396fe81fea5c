"""Readers that load a verified checkpoint out of shared memory."""
