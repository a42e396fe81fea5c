"""Saving and restoring the data position."""
