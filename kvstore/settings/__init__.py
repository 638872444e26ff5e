"""The settings of a member: flags.py lists them, sources.py reads them, and config.py validates them."""
