"""What the subcommands share: options, the route to a daemon, and text rendering."""
