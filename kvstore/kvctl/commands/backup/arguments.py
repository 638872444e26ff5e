"""The arguments that several backup subcommands take, and the check of a file to write."""

from pathlib import Path
from typing import Annotated, TypeAlias

import typer

from kvstore.kvctl.failures import Failure, usage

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
    """Refuse an output path that must not be replaced, such as the key file or /dev/stdout."""
    if key_file is not None and path.exists() and path.samefile(key_file):
        raise usage(f"{path} is the key file; give the backup another name")
    if str(path) == "-" or _is_stream(path):
        raise usage(f"cannot write to {path}: give the name of a regular file, not standard output, a pipe or a device")
    if not path.parent.is_dir():
        raise Failure(f"cannot create {path}: {path.parent} is not a directory")


def _is_stream(path: Path) -> bool:
    # /dev/stdout looks like a regular file if the output is redirected, so detect it as a link into an fd/ directory.
    if path.is_symlink() and path.readlink().parent.name == "fd":
        return True
    return path.exists() and not path.is_file() and not path.is_dir()
