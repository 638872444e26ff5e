"""The `kvstore-etcd` command: a drop-in replacement for the `etcd` binary.

It takes the same settings as `kvstore serve`, but follows etcd's conventions: there is no subcommand, the log is JSON,
the data is in <name>.etcd, `--version` prints etcd's format, and --config-file overrides all other settings. The
member is open to other machines, and a new cluster keeps no history beyond its last compaction.
"""

import os
import platform
import signal
import sys
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from kvstore.cli.main import GRPC_ENVIRONMENT, as_ours
from kvstore.cli.serve import USAGE_ERROR, serve_config
from kvstore.common import hangups
from kvstore.settings.config import ServerConfig, resolve
from kvstore.settings.exposure import check_closed
from kvstore.settings.flags import SETTINGS
from kvstore.settings.values import SettingsError
from kvstore.version import ETCD_VERSION, VERSION

DEFAULTS: Final = {
    "log-format": "json",
    "auto-compaction-at-quota": "false",
    "experimental-corrupt-check-time": "0s",
    "insecure": "true",
    "host-whitelist": "*",
}
GO_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}


def main() -> None:
    hangups.hold()  # blocks SIGHUP until the member has a handler for it
    os.environ.update(GRPC_ENVIRONMENT | os.environ)  # variables that are already set win
    arguments = sys.argv[1:]
    if arguments in (["--version"], ["-version"]):
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # so that `etcd --version | head -1` ends without an error
        print(version())
        return
    if any(argument in ("-h", "-help", "--help") for argument in arguments):
        from kvstore.cli.commands import app

        app(prog_name="etcd", args=["serve", "--help"])  # exits the process
    try:
        config = settings(arguments, os.environ)
        check_closed(config)
    except SettingsError as error:
        print(f"etcd: {error}", file=sys.stderr)
        sys.exit(USAGE_ERROR)
    sys.exit(serve_config(config))


def settings(arguments: list[str], environment: Mapping[str, str]) -> ServerConfig:
    """Resolve a member's settings from etcd's command line and the environment. Raises SettingsError."""
    flags = go_flags(arguments)
    # The default data directory depends on the member's name, so the settings are resolved twice.
    name = resolve(flags, environment, file_alone=True).name
    config = resolve(flags, environment, DEFAULTS | {"data-dir": f"{name}.etcd"}, file_alone=True)
    return replace(config, bootstraps_without_history=True)  # etcd's users expect a compaction to remove old values


def go_flags(arguments: list[str]) -> dict[str, str]:
    """Parse flags as Go does: a value may begin with a dash, and a boolean flag needs no value."""
    flags = {}
    rest = iter(arguments)
    for argument in rest:
        if not argument.startswith("-"):
            raise SettingsError(f"{argument!r} is not a flag, and the server has no subcommands; use `kvctl` for those")
        # `as_ours` gives a boolean flag its value: -pre-vote becomes --pre-vote=true.
        flag, equals, text = as_ours(argument).lstrip("-").partition("=")
        if not equals and flag in SETTINGS:
            value = next(rest, None)
            if value is None:
                raise SettingsError(f"{argument} needs a value")
            text = value
        flags[flag] = text
    return flags


def version() -> str:
    """Return the version in etcd's format, which tools parse. kvstore's version replaces etcd's commit hash."""
    machine = platform.machine()
    return "\n".join(
        (
            f"etcd Version: {ETCD_VERSION}",
            f"Git SHA: kvstore-{VERSION}",
            f"Go Version: none (Python {platform.python_version()})",
            f"Go OS/Arch: {sys.platform}/{GO_ARCHITECTURES.get(machine, machine)}",
        )
    )


if __name__ == "__main__":
    main()
