"""The subcommands of `kvstore` in the client package, which has no server."""

from inspect import Signature

import typer

from kvstore.cli.help import Command, Group
from kvstore.cli.options import VERSION_OPTION
from kvstore.cli.replay import replay
from kvstore.cli.worker import worker

app = typer.Typer(
    cls=Group,
    name="kvstore",
    rich_markup_mode="rich",
    pretty_exceptions_enable=False,
)


def root(**_: bool) -> None:
    """The commands of kvstore-raft-client. The server and kvctl are in the package kvstore-raft."""


root.__signature__ = Signature([VERSION_OPTION])  # type: ignore[attr-defined]
app.callback()(root)
app.command(cls=Command)(worker)
app.command(cls=Command)(replay)
