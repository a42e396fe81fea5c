"""The library behind `baftd run`: start the daemon, supervise a training command and save its jobs at the end.

`restart_policy` and `hang_detection` are state machines without I/O.
"""
