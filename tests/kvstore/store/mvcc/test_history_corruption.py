"""Reading old history detects a corrupt byte, and the error names the file."""

import re
import shutil
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.history_pb2 import ReadHistoryRequest
from kvstore.store.state.mvcc.history.changes import read_history
from kvstore.store.state.mvcc.store import MvccStore, StoreCorrupt
from tests.kvstore.store.state.support import State


async def changes(path: Path) -> int:
    store = MvccStore.open(path)
    try:
        everything = ReadHistoryRequest(key=b"\0", range_end=b"\0")
        return sum([len(found) async for found in read_history(store, everything)])
    finally:
        store.close()


async def test_corrupt_byte_is_detected_and_its_file_is_named(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    for part in range(3):  # each round writes one table file and one blob file
        for number in range(50):
            await state.put(b"k%d" % (number % 7), b"%d" % number * (5000 if number % 5 == 0 else 20))
        await state.store.flush()
        await state.apply(pb.CompactionRequest(revision=2 + part * 50))
    state.close()
    files = sorted(file.name for file in (tmp_path / "s").iterdir() if file.suffix in (".sst", ".blob"))
    assert len(files) >= 6
    for name in files:
        # Corrupt a byte near the start of a value, and a byte in its middle
        for place in (40, (tmp_path / "s" / name).stat().st_size // 4):
            copy = tmp_path / "copy"
            shutil.copytree(tmp_path / "s", copy)
            data = bytearray((copy / name).read_bytes())
            data[place] ^= 1
            (copy / name).write_bytes(data)
            with pytest.raises(StoreCorrupt, match=re.escape(name)):
                await changes(copy)
            shutil.rmtree(copy)
    assert await changes(tmp_path / "s") == 150
