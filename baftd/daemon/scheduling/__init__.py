"""Snapshot scheduling: turn step timings into copy plans and a snapshot interval."""
