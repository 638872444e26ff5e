"""Lets a subcommand write a file to standard output, for which the user gives the name `-`."""

import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, redirect_stdout
from pathlib import Path
from typing import IO


def is_stdout(path: Path) -> bool:
    return str(path) == "-"


def open_output(
    path: Path, open_file: Callable[[Path], AbstractContextManager[IO[bytes]]]
) -> AbstractContextManager[IO[bytes]]:
    return nullcontext(sys.stdout.buffer) if is_stdout(path) else open_file(path)


def printing_beside(path: Path) -> AbstractContextManager[object]:
    """Print the block's output on stderr if the file has gone to stdout, where it would become a part of the file."""
    sys.stdout.flush()  # a failure to write the file's end must precede the report of success
    return redirect_stdout(sys.stderr) if is_stdout(path) else nullcontext()
