"""The entry point of `kvctl` and the table of its subcommands.

Only the module of the invoked subcommand is imported, so that kvctl starts quickly. Help and completion import the
rest.

A subcommand's path is its full name, such as "lease grant". In that path, "lease" is the name of a group.
"""

import gc
import importlib
import keyword
import os
from collections.abc import Callable
from functools import cached_property, partial
from typing import Any, Final, NoReturn

import typer

from kvstore.cli.help import Command
from kvstore.cli.help import Group as HelpGroup
from kvstore.cli.process import end
from kvstore.kvctl.failures import EXIT_CODES_HELP, Failure, usage
from kvstore.kvctl.help import CommandsFirst
from kvstore.kvctl.invocation import report, root_options, subcommand

# The subcommands of each module in commands/, in the order of their group's help text.
MODULES: Final = {
    "keys": ("put", "get", "del", "txn", "watch"),
    "edit": ("edit",),
    "levels": ("ls", "du"),
    "ttl": ("ttl", "expire", "increment"),
    "maintenance": (
        "compact",
        "alarm list",
        "alarm disarm",
        "defrag",
        "downgrade validate",
        "downgrade enable",
        "downgrade cancel",
    ),
    "history.query": ("history", "history log", "history state", "history diff", "history follow"),
    "history.restore": ("history restore",),
    "history.retention": ("history retention",),
    "history.erase": ("history erase", "history erasures"),
    "history.export": ("history export",),
    "history.replay": ("history replay", "history verify"),
    "apply": ("diff", "apply"),
    "import_": ("import",),
    "export": ("export",),
    "mirror": ("make-mirror",),
    "lease": ("lease grant", "lease revoke", "lease keep-alive", "lease timetolive", "lease list"),
    "lock": ("lock", "elect"),
    "topic": ("topic list", "topic publish", "topic follow", "topic limit"),
    "stream": ("stream append", "stream read"),
    "subscription": ("subscription list", "subscription set", "subscription dead-letters", "subscription delete"),
    "task.submit": ("task submit",),
    "task.find": ("task list",),
    "task.show": ("task show",),
    "task.watch": ("task watch",),
    "task.cancel": ("task cancel",),
    "task.control": ("task signal", "task retry", "task dismiss"),
    "task.delete": ("task delete",),
    "task.queue": ("task queue",),
    "task.schedule": ("task schedule",),
    "job": ("job run",),
    "member": (
        "member list",
        "member add",
        "member voters",
        "member invite",
        "member promote",
        "member update",
        "member remove",
        "move-leader",
    ),
    "peers": ("peers",),
    "top": ("top",),
    "time": ("time",),
    "feature_level": ("feature-level",),
    "endpoint": ("endpoint status", "endpoint health", "endpoint hashkv"),
    "backup.create": ("backup create",),
    "backup.verify": ("backup verify",),
    "backup.listing": ("backup list",),
    "backup.destination": ("backup status", "backup timelines", "backup init"),
    "backup.snapshot": ("snapshot save", "snapshot status"),
    "check": ("check",),
    "load": ("check perf", "check datascale"),
    "access.auth": ("auth enable", "auth disable", "auth status", "auth workers"),
    "access.user": (
        "user add",
        "user get",
        "user list",
        "user delete",
        "user passwd",
        "user grant-role",
        "user revoke-role",
    ),
    "access.role": (
        "role add",
        "role get",
        "role list",
        "role delete",
        "role grant-permission",
        "role revoke-permission",
    ),
    "access.quota": ("quota set", "quota list", "quota remove", "quota cluster"),
    "access.team": ("team set",),
    "debug": ("debug log", "debug state", "debug trace"),
    "completion": ("completion show", "completion install"),
    "version": ("version",),
}
SUBCOMMANDS: Final = {path: module for module, paths in MODULES.items() for path in paths}
# The help text hides these.
ALIASES: Final = {
    "compaction": "compact",  # etcdctl's name
    "history budget": "history retention",  # or a script of 0.7 would silently get the history of the key `budget`
}
GROUPS: Final = {
    "lease": "Manage leases, which delete their keys when they expire.",
    "topic": "Publish and follow messages on topics.",
    "stream": "Append to and read event streams.",
    "subscription": "Manage subscriptions, and inspect their backlog and dead letters.",
    "task": "Submit, find, cancel, retry and delete tasks and workflow runs; manage queues and schedules.",
    "job": "Run a built-in job, such as a backup.",
    "member": "List, add and remove members.",
    "alarm": "List and clear alarms (quota exceeded, corrupt data).",
    "downgrade": "Downgrade a running cluster by one minor version.",
    "endpoint": "Print the status, health or data hash of each endpoint.",
    "backup": "Create, verify and list backups, and check the shipped log. `kvstore restore` restores them.",
    "snapshot": "Save, check and restore snapshot files in etcd's format.",
    "auth": "Enable or disable authentication.",
    "user": "Manage users, their passwords and their roles.",
    "role": "Manage roles and their permissions (RBAC).",
    "quota": "Limit the size of prefixes, and the request rate and watches of users.",
    "team": "Give a team its keys, queues, topics, subscriptions and quotas.",
    "debug": "Inspect a member's files and Raft traces.",
    "completion": "Set up tab completion for bash, zsh or fish.",
}
_CONTEXT_SETTINGS: Final = {"help_option_names": ["-h", "--help"]}
_TOP_LEVEL: Final = ""  # the group of the subcommands whose path is one word
# Imports create many objects but no garbage. With this high threshold, a short command never runs the collector.
_GC_THRESHOLD: Final = 100_000


def function_name(path: str) -> str:
    """Return the name of a subcommand's function: lease_keep_alive for `lease keep-alive`, del_ for `del`."""
    if keyword.iskeyword(path):
        return f"{path}_"
    return path.replace(" ", "_").replace("-", "_")


class Group(CommandsFirst, HelpGroup):
    """A group that builds its commands lazily: `commands` maps each name to a factory."""

    commands: Any

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        return self.commands[cmd_name]() if cmd_name in self.commands else None

    def list_commands(self, ctx: Any) -> list[str]:
        return list(self.commands)

    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[Any, Any, list[str]]:
        name, command, rest = super().resolve_command(ctx, args)
        # In `kvctl history log`, the word "log" is a subcommand of the group, and not a key.
        if isinstance(command, SubcommandWithGroup) and rest and rest[0] in command.group.commands:
            return name, command.group, rest
        return name, command, rest


class SubcommandWithGroup(CommandsFirst, Command):
    """A subcommand that is also a group, such as `kvctl history KEY` and `kvctl history log`."""

    @cached_property
    def group(self) -> Group:
        assert self.name is not None
        return _build_group(self.name, self.help or "")

    @property
    def commands(self) -> Any:
        return self.group.commands

    def list_commands(self, ctx: Any) -> list[str]:
        return self.group.list_commands(ctx)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        return self.group.get_command(ctx, cmd_name)

    def shell_complete(self, ctx: Any, incomplete: str) -> Any:
        return [*self.group.shell_complete(ctx, incomplete), *super().shell_complete(ctx, incomplete)]


class SubcommandWithCommand(Command):
    """A subcommand whose argument `command` is what follows `--`, as in `kvctl watch KEY [END] -- COMMAND`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        end = next((at for at, word in enumerate(args) if word == "--" and self._has_key(ctx, args[:at])), len(args))
        rest = super().parse_args(ctx, args[:end])
        if ctx.params["command"] and not ctx.resilient_parsing:
            ctx.fail("write -- before a command")
        ctx.params["command"] = args[end + 1 :]
        return rest

    def _has_key(self, ctx: Any, args: list[str]) -> bool:
        """Before the key, `--` has its usual meaning, so that a key may begin with a hyphen."""
        values, _, _ = self.make_parser(ctx).parse_args(args)
        return isinstance(values["key"], str)


def build() -> Group:
    # Typer's completion options are needed only when a shell requests completions. Otherwise, leave them out, because
    # users run `kvctl completion` instead.
    completing = "_KVCTL_COMPLETE" in os.environ
    app = typer.Typer(cls=Group, add_completion=completing, context_settings=_CONTEXT_SETTINGS)
    app.callback(help="The command-line client for kvstore and etcd clusters.", epilog=EXIT_CODES_HELP)(root_options)
    root = typer.main.get_command(app)
    assert isinstance(root, Group)

    root.commands = _subcommand_factories(_TOP_LEVEL)
    for path in ("history", "check"):
        root.commands[path] = partial(_build_subcommand, path, cls=SubcommandWithGroup)
    root.commands["watch"] = partial(_build_subcommand, "watch", cls=SubcommandWithCommand)
    root.commands |= {name: partial(_build_group, name, text) for name, text in GROUPS.items()}
    return root


def _build_group(name: str, text: str) -> Group:
    group = typer.main.get_group(typer.Typer(name=name, cls=Group, help=text))
    assert isinstance(group, Group)
    group.commands = _subcommand_factories(name)
    if name == "snapshot":
        group.commands["restore"] = _build_restore
    return group


def _subcommand_factories(group: str) -> dict[str, Callable[[], Any]]:
    """Map each subcommand and alias of a group to a function that builds it."""
    factories: dict[str, Callable[[], Any]] = {}
    for path in (*SUBCOMMANDS, *ALIASES):
        parent, _, name = path.rpartition(" ")
        if parent == group:
            factories[name] = partial(_build_subcommand, path)
    return factories


def _build_subcommand(path: str, cls: type[Command] = Command) -> Any:
    target = ALIASES.get(path, path)
    module = importlib.import_module(f"kvstore.kvctl.commands.{SUBCOMMANDS[target]}")
    function = getattr(module, function_name(target))
    _, _, name = path.rpartition(" ")
    return _typer_command(name, subcommand(target, function), cls, epilog=EXIT_CODES_HELP, hidden=path in ALIASES)


def _build_restore() -> Any:
    """Build `kvctl snapshot restore`, which is the same command as `kvstore restore`."""
    from kvstore.cli.restore import restore

    return _typer_command("restore", restore)


def _typer_command(name: str, function: Callable[..., None], cls: type[Command] = Command, **options: Any) -> Any:
    app = typer.Typer(add_completion=False)
    app.command(name, cls=cls, context_settings=_CONTEXT_SETTINGS, **options)(function)
    return typer.main.get_command(app)


def main() -> NoReturn:
    gc.set_threshold(_GC_THRESHOLD)
    try:
        code = build().main(prog_name="kvctl", standalone_mode=False)
    except typer.TyperException as error:
        # A usage error, such as an unknown option or a missing argument.
        context = getattr(error, "ctx", None)
        path = context.command_path if context else "kvctl"
        text = error.format_message().rstrip(".")
        separator = " See" if text.endswith("?") else "; see"
        code = report(usage(f"{text}{separator} `{path} --help`"))
    except typer.Abort:
        code = report(Failure("aborted"))
    end(code or 0)  # the code is None if the command simply returned


if __name__ == "__main__":  # `python -m kvstore.kvctl.main` works even if the script is not installed
    main()
