"""The directory that `baftd run` puts on the PYTHONPATH of its command, for warm restarts and `--auto-attach`.

`baftd check --seed` uses it too. The modules have a prefix because they share a namespace with the user's own.
"""
