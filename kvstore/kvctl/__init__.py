"""The `kvctl` command. main.py lists the subcommands, invocation.py runs one, and commands/ implements them."""
