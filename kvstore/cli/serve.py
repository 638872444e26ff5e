"""Runs one member in this process."""

import sys
from typing import Final

from kvstore.cli.process import load_structlog
from kvstore.settings.config import ServerConfig, resolve
from kvstore.settings.exposure import check_closed
from kvstore.settings.values import SettingsError

USAGE_ERROR: Final = 2  # the exit code for an invalid command line


def serve(flags: dict[str, str]) -> int:
    """Run one member. Returns the exit code."""
    try:
        config = resolve(flags)
        check_closed(config)
    except SettingsError as error:
        print(f"kvstore: {error}", file=sys.stderr)
        return USAGE_ERROR
    return serve_config(config)


def serve_config(config: ServerConfig) -> int:
    load_structlog()
    from kvstore.member.app import run

    return run(config)
