"""The subcommands that decide who may use what: auth, user, role, quota and team."""
