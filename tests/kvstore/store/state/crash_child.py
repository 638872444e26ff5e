"""Runs a scenario once per crash point, each in a forked process that exits by os._exit, without any flush.

Usage: python -m tests.kvstore.store.state.crash_child SCENARIO FOLDER

The run that crashed at point N leaves its state in FOLDER/N. The last run completes, and its number is printed. No
database is open when a run is forked, so each run starts its own RocksDB threads.
"""

import asyncio
import os
import sys
import threading
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path

from google.protobuf.message import Message
from rocksdict import WriteBatch

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.store.state.mvcc import deletes
from kvstore.store.state.mvcc.engine import Engine, table_file
from kvstore.store.state.mvcc.engine.table_file import TableFile
from kvstore.store.state.mvcc.group import deletion_writer, write_group
from kvstore.store.state.mvcc.history import pruning
from kvstore.store.state.mvcc.history.pruning import Compactor
from tests.kvstore.store.state.support import Entry, State, entry

DIED = 9
COMPACTED = 89  # at this revision a key with many versions is deleted; its tombstone must be removed last


def delete_entries() -> list[Entry]:
    """Return entries of puts, then one entry with a put, a txn with a big delete, and a put of a deleted key."""
    fill: list[list[Message]] = [
        [pb.PutRequest(key=b"k%04d" % (50 * at + n), value=b"v" * n) for n in range(50)] for at in range(6)
    ]
    txn = pb.TxnRequest()
    txn.success.add().request_put.CopyFrom(pb.PutRequest(key=b"a", value=b"1"))
    txn.success.add().request_delete_range.CopyFrom(pb.DeleteRangeRequest(key=b"k", range_end=b"l"))
    txn.success.add().request_range.CopyFrom(pb.RangeRequest(key=b"\0", range_end=b"\0"))
    last: list[Message] = [pb.PutRequest(key=b"k0007", value=b"new"), txn, pb.PutRequest(key=b"k0009", value=b"again")]
    entries: list[Entry] = []
    sequence = 1
    end: list[Message] = [pb.PutRequest(key=b"z")]
    for requests in [*fill, last, end]:
        entries.append(entry(len(entries) + 1, sequence, requests))
        sequence += len(requests)
    return entries


def compaction_entries() -> list[Entry]:
    """Return entries that give keys many versions, delete some of them, and then compact to a revision in between."""
    entries: list[Entry] = []
    sequence = 1
    for at in range(12):
        requests: list[pb.PutRequest | pb.DeleteRangeRequest] = [
            pb.PutRequest(key=b"k%d" % (n % 7), value=b"%d" % at) for n in range(10)
        ]
        requests.append(pb.DeleteRangeRequest(key=b"k%d" % (at % 7)))
        entries.append(entry(len(entries) + 1, sequence, requests))
        sequence += len(requests)
    last = [pb.CompactionRequest(revision=COMPACTED), HistoryCommand(forget=COMPACTED)]
    entries.append(entry(len(entries) + 1, sequence, last))
    return entries


def big_entries() -> list[Entry]:
    """Return about 6 MB of entries, so that flushing them takes a few milliseconds."""
    return [
        entry(
            1 + at, 1 + 50 * at, [pb.PutRequest(key=b"%d" % (50 * at + n), value=os.urandom(1000)) for n in range(50)]
        )
        for at in range(60)
    ]


def die_at_write(point: int) -> None:
    """Crash at an engine write: just before it for an even `point`, just after it for an odd one.

    Everything written until then is flushed to disk first.
    """
    real = Engine.write
    seen = 0

    def write(self: Engine, batch: WriteBatch) -> None:
        nonlocal seen
        if point == 2 * seen:
            self._db.flush()
            os._exit(DIED)
        real(self, batch)
        if point == 2 * seen + 1:
            self._db.flush()
            os._exit(DIED)
        seen += 1

    Engine.write = write  # type: ignore[method-assign]


async def delete(path: Path, point: int) -> None:
    deletes.BIG_DELETE = 100  # type: ignore[misc]
    deletes._CHUNK = 16  # type: ignore[misc]
    write_group.SPILL_BYTES = 2000  # type: ignore[misc]
    state = State(path)
    entries = delete_entries()
    await state.feed(entries[:6])
    await state.store.flush()
    die_at_write(point)
    await state.feed(entries[6:])


async def ingest(path: Path, point: int) -> None:
    """Crash, without a flush, before or after RocksDB ingests one of the table files of a big delete."""
    deletes.BIG_DELETE = deletion_writer.FILE_KEYS_MIN = 50  # type: ignore[misc]
    deletes._CHUNK = 16  # type: ignore[misc]
    deletion_writer.FILE_BYTES = 5000  # type: ignore[misc]
    real = Engine.ingest
    points = count()

    def dying(self: Engine, file: TableFile) -> None:
        if next(points) == point:
            os._exit(DIED)
        real(self, file)
        if next(points) == point:
            # RocksDB links the file and then removes the old name, which a crash can leave behind.
            os.link(max(path.glob("*.sst")), path / table_file.NAME)
            os._exit(DIED)

    Engine.ingest = dying  # type: ignore[method-assign]
    state = State(path)
    entries = delete_entries()
    await state.feed(entries[:6])
    await state.feed(entries[6:])


async def compact(path: Path, point: int) -> None:
    pruning._VERSIONS_PER_STEP = 3  # type: ignore[misc]
    pruning._EVENTS_PER_STEP = 10  # type: ignore[misc]
    pruning._BATCH_BYTES = 100  # type: ignore[misc]
    state = State(path)
    await state.feed(compaction_entries())
    await state.store.flush()
    die_at_write(point)
    await Compactor(state.store).run()


async def flush(path: Path, point: int) -> None:
    """Crash a few milliseconds into a flush, or right after it, while entries are being applied."""
    state = State(path)
    entries = big_entries()
    await state.feed(entries[:40])
    state.store.engine._db.flush()
    await state.feed(entries[40:50])
    if point > 14:
        return

    def killer() -> None:
        time.sleep(point * point * 0.0003)
        os._exit(DIED)

    async def go_on() -> None:
        for one in entries[50:]:
            await state.feed([one])
            await asyncio.sleep(0)

    if point < 12:
        threading.Thread(target=killer, daemon=True).start()
    applying = asyncio.ensure_future(go_on())
    index = await state.store.flush()
    (path / "flushed").write_text(str(index))
    await applying
    os._exit(DIED)


SCENARIOS: dict[str, Callable[[Path, int], object]] = {
    "delete": delete,
    "ingest": ingest,
    "compact": compact,
    "flush": flush,
}


def main(name: str, folder: Path) -> None:
    point = 0
    while True:
        pid = os.fork()
        if pid == 0:
            asyncio.run(SCENARIOS[name](folder / str(point), point))  # type: ignore[arg-type]
            os._exit(0)
        _, status = os.waitpid(pid, 0)
        code = os.waitstatus_to_exitcode(status)
        if code == 0:
            print(point)
            return
        assert code == DIED, f"{name} {point}: exit code {code}"
        point += 1


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
