"""Options and text rendering shared by the subcommands."""
