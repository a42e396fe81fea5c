"""baftd, a checkpoint daemon for distributed training. Importing this package is cheap and loads no framework."""

__version__ = "0.7.0.dev0"
