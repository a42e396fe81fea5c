"""Hooks that observe optimizer updates, pipeline operations and waits."""
