"""Rewrites RocksDB's files until none holds a row that had been overwritten or deleted before.

An old row disappears only when a compaction merges it with its successor, and a large one only when its blob file is
rewritten afterwards. `compact_range` would do both, but cannot be interrupted. So RocksDB's own threads do it, and
its list of files tells when they have finished:

1. The last level has one version of each row. So old rows are gone once no file above it has a row from before the
   start.
2. RocksDB counts the garbage of each blob file. The files that have any at this point must all be replaced.

The MANIFEST and the indexes of tables hold only keys of rows, and the store has no write-ahead log.
"""

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from kvstore.store.state.mvcc.engine import Engine
from kvstore.store.state.mvcc.store import MvccStore

_LAST_LEVEL: Final = 6
_POLL_SECONDS: Final = 0.1
# The lines of RocksDB's list of files begin like these:
#   "--- level 6 ---"
#   " 12:1043[5 .. 9]"   table file 12 has 1043 bytes, and the writes with the sequence numbers 5 to 9
#   "blob_file_number: 13 total_blob_count: 8 ... garbage_blob_count: 2 "
_LEVEL: Final = re.compile(r"--- level (?P<level>\d+) ---")
_TABLE: Final = re.compile(r" (?P<number>\d+):\d+\[(?P<lowest_sequence>\d+) \.\. \d+\]")
_BLOB: Final = re.compile(r"blob_file_number: (?P<number>\d+) .* garbage_blob_count: (?P<garbage>\d+) ")


@dataclass(slots=True)
class _Files:
    """The files that RocksDB uses, by number."""

    numbers: set[int] = field(default_factory=set)
    with_garbage: set[int] = field(default_factory=set)  # blob files
    unmerged: list[int] = field(default_factory=list)  # the lowest sequence number of each table above the last level


def _files(engine: Engine) -> _Files:
    files = _Files()
    level = -1
    for line in engine.describe_files().splitlines():
        if match := _LEVEL.match(line):
            level = int(match["level"])
        elif match := _TABLE.match(line):
            files.numbers.add(int(match["number"]))
            if level < _LAST_LEVEL:
                files.unmerged.append(int(match["lowest_sequence"]))
        elif match := _BLOB.match(line):
            files.numbers.add(int(match["number"]))
            if int(match["garbage"]):
                files.with_garbage.add(int(match["number"]))
        else:
            assert not line or line.startswith("--- blob files"), f"RocksDB lists a file in an unknown way: {line:.80}"
    return files


async def scrub(store: MvccStore) -> bool:
    """Rewrite the files while writes go on. Returns False if a snapshot has replaced the state. Raises StoreError."""
    engine = store.engine

    async def merge_until(is_done: Callable[[_Files], bool], *, blobs: bool) -> None:
        while store.engine is engine and not is_done(_files(engine)):
            if not engine.merges_left:
                await engine.merge_mode.merge_all(blobs=blobs)
            await asyncio.sleep(_POLL_SECONDS)

    start_sequence = engine.sequence  # RocksDB numbers its writes, and this is the last one so far
    await engine.flush()
    try:
        # Step 1: merge all earlier writes into the last level.
        await engine.merge_mode.merge_all(blobs=False)
        await merge_until(lambda files: all(sequence > start_sequence for sequence in files.unmerged), blobs=False)

        # Step 2: replace the blob files that hold dropped values.
        with_garbage = _files(engine).with_garbage
        if with_garbage:
            await engine.merge_mode.merge_all(blobs=True)
            await merge_until(lambda files: not files.numbers & with_garbage, blobs=True)
    finally:
        await engine.merge_mode.merge_normally()
    return store.engine is engine


def unused_files(engine: Engine) -> set[str]:
    """Return the files on disk that RocksDB does not list: unfinished files, and old ones held by an iterator."""
    paths = [path for path in engine.path.iterdir() if _is_data_file(path)]
    used = _files(engine).numbers
    return {path.name for path in paths if int(path.stem) not in used}


def _is_data_file(path: Path) -> bool:
    return path.suffix in (".sst", ".blob") and path.stem.isdecimal()
