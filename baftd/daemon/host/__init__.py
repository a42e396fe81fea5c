"""Watching the directories and servers that the daemon depends on, and repairing what was deleted."""
