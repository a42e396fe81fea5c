"""The directory that `baftd run --auto-attach` puts on the PYTHONPATH of its command."""
