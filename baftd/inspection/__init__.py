"""Describe, verify and select checkpoints. The daemon and the commands that run without it share this package."""
