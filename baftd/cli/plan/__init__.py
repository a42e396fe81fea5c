"""Argument handling and rendering for `baftd plan`."""
