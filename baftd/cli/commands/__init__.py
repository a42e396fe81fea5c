"""One module per subcommand, each with `add_arguments(parser)` and `run(arguments)`, and their own helpers."""
