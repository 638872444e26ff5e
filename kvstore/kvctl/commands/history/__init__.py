"""`kvctl history`: the subcommands that query, restore, export, verify and erase past changes."""
