"""The `baftd` command line: argument parsing and rendering. Library code belongs in other packages."""
