"""The subcommands of kvctl, one module per noun. A subcommand's docstring is its help text."""
