"""The library behind `baftd run`: start the daemon, supervise a training command and save its jobs at the end.

`supervisor` has a restart in order. `liveness` and `restart_policy` make its decisions, without I/O.
"""
