"""The `kvctl` command. main.py lists the subcommands, commands/ implements them, and session.py has what they share."""
