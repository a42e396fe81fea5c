"""Bubble windows and the step timings that the trainer reports."""
