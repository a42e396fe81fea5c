"""The `baftd` command line: argument parsing, rendering, reaching a daemon, and the checks of `baftd doctor`."""
