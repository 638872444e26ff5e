"""Tests the engine's background threads, which read rows from disk and write new files back to disk."""

import os

import pytest

from kvstore.store.state.mvcc.engine import Engine, StoreCorrupt
from kvstore.store.state.mvcc.engine.disk_threads import WriteBack, new_thread_pool

KEYS = [b"%04d" % (number * 7 % 1001) for number in range(1000)]


@pytest.mark.parametrize("seconds", [0, 1000], ids=["in threads", "at once"])
async def test_rows_are_returned_in_order_and_corruption_is_not_reported_as_a_missing_key(
    tmp_path, monkeypatch, seconds
):
    monkeypatch.setattr("kvstore.store.state.mvcc.engine.disk_threads._FROM_DISK_SECONDS", seconds)
    engine = Engine(tmp_path)
    batch = engine.batch()
    for number in range(0, 1001, 2):
        batch.put(b"l%04d" % number, b"%04d" % number * 200)
    engine.write(batch)
    assert engine.latest_rows(KEYS) == [None if int(key) % 2 else key * 200 for key in KEYS]
    await engine.flush()
    [table] = tmp_path.glob("*.sst")
    with table.open("r+b") as file:
        file.seek(200_000)
        file.write(bytes(20_000))
    with pytest.raises(StoreCorrupt):
        engine.latest_rows(KEYS)
    engine.close()


def test_only_new_files_that_have_grown_are_written_back(tmp_path, monkeypatch):
    sizes = []
    monkeypatch.setattr(
        "kvstore.store.state.mvcc.engine.disk_threads._sync_file_range",
        lambda fd, *_: sizes.append(os.fstat(fd).st_size),
    )
    for size, name in enumerate(["999997.sst", "999998.sst", "999999.blob", "1000000.sst", "1000001.sst", "LOG"], 1):
        (tmp_path / name).write_bytes(bytes(size))
    threads = new_thread_pool()
    write_back = WriteBack(threads, tmp_path)
    write_back.start()
    write_back._last_job.result()
    (tmp_path / "999999.blob").write_bytes(bytes(9))
    write_back.start()
    threads.shutdown()
    assert sizes == [2, 3, 4, 5, 9]


async def test_only_repeatedly_read_rows_enter_the_block_cache(tmp_path):
    engine = Engine(tmp_path)
    batch = engine.batch()
    for key in KEYS:
        batch.put(b"l" + key, bytes(1000))
    engine.write(batch)
    await engine.flush()
    cached = []
    for _ in range(8):
        engine.latest_rows(KEYS)
        cached.append(engine._property("rocksdb.block-cache-usage"))
    engine.close()
    assert cached[0] < 100_000 < cached[-1]
