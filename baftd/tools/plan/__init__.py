"""Capacity planning: estimate the memory, network traffic and overhead of checkpointing a job before it runs.

This package computes the values that `baftd plan` prints. Argument parsing and rendering belong in `baftd.cli`.
"""
