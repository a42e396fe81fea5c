"""Thin wrappers around Linux and the interpreter: /proc, mounts, system calls, bounded reads and the collector."""
