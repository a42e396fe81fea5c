"""Process-level concerns: rank detection, fork hooks and SIGTERM."""
