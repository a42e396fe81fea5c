"""The directory that `baftd run` puts on the PYTHONPATH of its command for `--auto-attach` and `--warm-restart`."""
