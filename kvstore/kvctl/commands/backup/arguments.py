"""The arguments that several backup subcommands take, and the check of a file to write."""

import sys
from pathlib import Path
from typing import Annotated, TypeAlias

import typer

from kvstore.common.paths import exists, is_dir
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.standard_output import is_stdout

KeyFile: TypeAlias = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        envvar="KVSTORE_BACKUP_KEY_FILE",
        help="File with the backup's encryption key. Create one with `openssl rand -hex 32`.",
    ),
]
Stale: TypeAlias = Annotated[
    bool, typer.Option("--stale", help="Accept a member that cannot reach a majority, and may lack the newest writes.")
]


def check_output(path: Path, key_file: Path | None = None) -> None:
    """Refuse to write to a terminal, over the key file, or into a directory that is missing."""
    if is_stdout(path):
        if sys.stdout.isatty():
            raise usage("standard output is a terminal; redirect it, or give the name of a file")
        return
    if key_file is not None and exists(path) and path.samefile(key_file):
        raise usage(f"{path} is the key file; give the backup another name")
    if not is_dir(path.parent):
        raise Failure(f"cannot create {path}: {path.parent} is not a directory")
