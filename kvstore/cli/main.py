"""The entry point of the `kvstore` command.

typer and rich would account for a quarter of an idle member's memory. So if all flags of `kvstore serve` are known, the
member starts without importing them. Everything else, including help and unknown flags, is handled by commands.py.

The client package has the same entry point, so this module imports the server's modules only on demand.
"""

import os
import sys
from importlib.util import find_spec
from typing import Final

from kvstore.cli.process import end
from kvstore.common import hangups

# GRPC_VERBOSITY: keeps grpc from also logging to stderr each error that it raises.
#
# GRPC_ENABLE_FORK_SUPPORT: grpc's fork handlers are not needed, since no forked child uses grpc.
GRPC_ENVIRONMENT: Final = {"GRPC_VERBOSITY": "NONE", "GRPC_ENABLE_FORK_SUPPORT": "0"}


def main() -> None:
    arguments = sys.argv[1:]
    # A worker runs the user's code, which may use grpc and fork. Variables that are already set keep their values.
    if arguments[:1] != ["worker"]:
        os.environ.update(GRPC_ENVIRONMENT | os.environ)
    if find_spec("kvstore.cli.commands") is None:
        # Only the client package is installed.
        _run_client_command()
        return

    if arguments[:1] == ["serve"]:
        # Block SIGHUP until the member has a handler for it. The signal would otherwise kill the process during the
        # slow import below.
        hangups.hold()
        from kvstore.cli.serve import serve

        arguments[1:] = [as_ours(argument) for argument in arguments[1:]]
        flags = known_flags(arguments[1:])
        if flags is not None:
            end(serve(flags))  # exits the process
    from kvstore.cli.commands import app

    app(prog_name="kvstore", args=arguments)


def _run_client_command() -> None:
    if find_spec("typer") is None:
        sys.exit('kvstore: this command needs the extra "worker". Install kvstore-raft-client[worker].')
    from kvstore.cli.client_commands import app

    app(prog_name="kvstore")


def as_ours(argument: str) -> str:
    """Normalize a Go-style flag: -name=x becomes --name=x, and --pre-vote becomes --pre-vote=true."""
    from kvstore.settings.flags import SETTINGS

    if not argument.startswith("-"):
        return argument
    flag, equals, _ = argument.lstrip("-").partition("=")
    if flag not in SETTINGS:
        return argument
    argument = f"--{argument.lstrip('-')}"
    if SETTINGS[flag].kind == "bool" and not equals:
        return f"{argument}=true"
    return argument


def known_flags(arguments: list[str]) -> dict[str, str] | None:
    """Return the flags by name, or None if an argument is not a known flag or lacks a value."""
    from kvstore.settings.flags import SETTINGS

    flags = {}
    rest = iter(arguments)
    for argument in rest:
        flag, equals, text = argument.removeprefix("--").partition("=")
        if not argument.startswith("--") or flag not in SETTINGS:
            return None
        if not equals:
            # The value is the next argument. If there is none, the default "-" fails the check below, as a flag does.
            text = next(rest, "-")
            if text.startswith("-"):
                return None
        flags[flag] = text
    return flags
