"""Small helpers that depend on nothing else in the adapter."""
