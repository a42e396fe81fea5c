"""`baftd check`: kill and restart a user's command, and compare its state with that of an uninterrupted run.

`procedure` decides which runs are needed, and `launcher` executes one against a private daemon. The ranks report the
digests of their snapshots (`baft_client.process.check_probe`) as the records of `protocol`, from which `trace` builds
a run's history. `compare` and `causes` judge these histories, without I/O.
"""
