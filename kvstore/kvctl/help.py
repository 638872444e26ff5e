"""The help of `kvctl` and of its groups, which lists the subcommands before the options."""

from typing import Any, Final, NamedTuple

from kvstore.cli.help import SUMMARY_LENGTH_MAX, Command

# The sections of `kvctl --help`. Each subcommand and group of the top level is in one of them.
SECTIONS: Final = {
    "Keys, watches and history": (
        *("put", "get", "del", "txn", "watch", "history"),
        *("ls", "du", "edit", "increment", "ttl", "expire"),
    ),
    "Leases, locks and elections": ("lease", "lock", "elect"),
    "Messages and tasks": ("topic", "subscription", "stream", "task"),
    "Cluster": ("member", "peers", "top", "endpoint", "move-leader", "time", "feature-level", "downgrade"),
    "Maintenance": ("check", "alarm", "compact", "defrag", "job", "debug"),
    "Backups and copies": ("backup", "snapshot", "diff", "apply", "import", "export", "make-mirror"),
    "Users and quotas": ("auth", "user", "role", "team", "quota"),
    "kvctl itself": ("completion", "version"),
}


class CommandsFirst:
    """A mixin for a command that has subcommands."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _Page(self).format_help(ctx, formatter)


class _Entry(NamedTuple):
    """A subcommand's row in the help, with the attributes that the formatter reads of a parameter."""

    rich_help_panel: str
    name: str
    summary: str
    param_type_name: str = "command"

    def get_help_record(self, ctx: Any) -> tuple[str, str]:
        return self.name, self.summary


class _Page(Command):
    """Presents a group's subcommands to the formatter as its first parameters, which it prints in order by section."""

    def __init__(self, group: Any) -> None:
        super().__init__(group.name, help=group.help, epilog=group.epilog)
        self._group = group

    def format_usage(self, ctx: Any, formatter: Any) -> None:
        self._group.format_usage(ctx, formatter)

    def get_params(self, ctx: Any) -> list[Any]:
        is_top_level = ctx.parent is None
        sections = SECTIONS if is_top_level else {"Commands": self._group.list_commands(ctx)}
        entries = []
        for title, names in sections.items():
            for name in names:
                command = self._group.get_command(ctx, name)
                if not command.hidden:
                    entries.append(_Entry(title, name, command.get_short_help_str(SUMMARY_LENGTH_MAX)))
        return [*entries, *self._group.get_params(ctx)]
