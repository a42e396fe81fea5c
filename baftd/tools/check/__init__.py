"""`baftd check`: kill and restart a user's command, and compare its state with that of an uninterrupted run.

`procedure` decides which runs are needed, and `launcher` executes one against a private daemon. The ranks report the
digests of their snapshots (`baft_client.process.check_probe`) as the records of `protocol`, from which `trace` builds
a run's history. `kill_points.py` plans the kills from the first history. `compare` and `verdict` judge the histories,
without I/O, and `warnings.py` says which warnings rule out an exact resume.
"""
