"""Data directories that take long to fill, and are therefore kept for later runs.

They are in `build/bench/stores` (`--folder`), and a run measures a copy made of hard links, so a second run starts at
once. Delete that folder to free its space, or after a change of what members write.
"""

import argparse
import asyncio
import os
import shutil
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from bench.report import RESULTS

FOLDER: Final = RESULTS / "stores"


def add_folder_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--folder", type=lambda text: Path(text).resolve(), default=FOLDER, help="keeps the stores")


async def keep(folder: Path, fill: Callable[[Path], Awaitable[None]]) -> None:
    """Create the folder with `fill`, unless an earlier run has finished doing so."""
    if await asyncio.to_thread(folder.exists):
        return
    print(f"filling {folder}", flush=True)
    unfinished = folder.with_name(folder.name + "-unfinished")
    shutil.rmtree(unfinished, ignore_errors=True)
    unfinished.mkdir(parents=True)
    await fill(unfinished)
    unfinished.rename(folder)


@contextmanager
def working_copy(folder: Path) -> Iterator[Path]:
    """Yield a temporary copy, so that every run starts from the same state."""
    with tempfile.TemporaryDirectory(prefix="copy-", dir=folder.parent) as copy:
        clone(folder, Path(copy))
        yield Path(copy)


def clone(folder: Path, target: Path) -> None:
    """Copy a folder, with hard links where possible."""
    shutil.copytree(folder, target, copy_function=_link_or_copy, dirs_exist_ok=True, ignore=_sockets)


def _sockets(folder: str, names: list[str]) -> list[str]:
    return [name for name in names if Path(folder, name).is_socket()]


def _link_or_copy(source: str, target: str) -> None:
    if source.endswith((".sst", ".blob")):  # RocksDB never changes these files
        os.link(source, target)
    else:
        shutil.copy2(source, target)
