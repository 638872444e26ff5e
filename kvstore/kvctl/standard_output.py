"""Lets a subcommand write a file to standard output, for which the user gives the name `-`."""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, redirect_stdout
from pathlib import Path
from typing import IO

from kvstore.common.paths import exists, is_dir, is_file
from kvstore.kvctl.failures import usage


def is_stdout(path: Path) -> bool:
    return str(path) == "-"


def open_output(
    path: Path, open_file: Callable[[Path], AbstractContextManager[IO[bytes]]]
) -> AbstractContextManager[IO[bytes]]:
    """Open stdout, or else a file with `open_file`. That replaces the path, so a pipe or a device is refused."""
    if is_stdout(path):
        return nullcontext(sys.stdout.buffer)
    if _is_stream(path):
        raise usage(f"cannot write to {path}: give the name of a regular file, or - for standard output")
    return open_file(path)


def _is_stream(path: Path) -> bool:
    # /dev/stdout looks like a regular file if the output is redirected, so detect it as a link into an fd/ directory.
    if path.is_symlink() and path.readlink().parent.name == "fd":
        return True
    return exists(path) and not is_file(path) and not is_dir(path)


def printing_beside(path: Path) -> AbstractContextManager[object]:
    """Print the block's output on stderr if the file has gone to stdout, where it would become a part of the file."""
    sys.stdout.flush()  # a failure to write the file's end must precede the report of success
    return redirect_stdout(sys.stderr) if is_stdout(path) else nullcontext()
