"""Threads read the rows that must come from disk, so that the event loop can serve everything else meanwhile."""

import asyncio
import itertools
import math
import threading
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest
from rocksdict import DbClosedError

from kvstore.pb import rpc_pb2 as pb
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine import Engine, StoreCorrupt, cold_reads
from kvstore.store.state.mvcc.reads.meter import Meter
from tests.kvstore.store.services.stubs import Peer
from tests.support.waiting import until

SMALL, LARGE = b"s" * 4000, b"l" * 5000  # each row with a small value fills a block


class StuckDisk:
    """Replaces the database that the reader threads use. Their reads block until `resumed` is set."""

    def __init__(self, engine: Engine) -> None:
        self._db = engine._db
        self.key_may_exist = self._db.key_may_exist
        self.asked: list[bytes] = []
        self.resumed = threading.Event()
        engine.cold._db, engine.cold._switch.active_until = self, math.inf

    def get(self, rows: list[bytes]) -> Any:
        self.asked += rows
        self.resumed.wait()
        return self._db.get(rows)


@pytest.fixture
async def disk(peer: Peer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[StuckDisk]:
    """A stuck disk. The keys `small` and `large` are on disk, at revisions 2 and 3, and `warm` is in memory."""
    monkeypatch.setattr(cold_reads, "_ACTIVE_SECONDS", math.inf)
    await peer.put(b"small", SMALL)
    await peer.put(b"large", LARGE)
    await peer.server.store.flush()
    await peer.put(b"warm")
    stuck = StuckDisk(peer.server.store.engine)
    yield stuck
    stuck.resumed.set()


@pytest.mark.parametrize(
    "request_",
    [
        pb.RangeRequest(key=b"large"),
        pb.RangeRequest(key=b"small", serializable=True),
        pb.RangeRequest(key=b"small", limit=1),
        pb.RangeRequest(key=b"large", revision=3),
        pb.RangeRequest(key=b"l", range_end=b"t"),
        pb.RangeRequest(key=b"l", range_end=b"t", revision=3, limit=1),
    ],
    ids=["large", "serializable", "with options", "past", "range", "past page"],
)
async def test_calls_on_cached_keys_overtake_a_read_that_waits_for_the_disk(peer, disk, request_):
    read = peer.kv.Range(request_)
    await until(lambda: disk.asked)
    await peer.put(b"warm", b"again")
    assert (await peer.kv.Range(pb.RangeRequest(key=b"warm"))).kvs[0].value == b"again"
    assert not (await peer.kv.Range(pb.RangeRequest(key=b"absent"))).kvs
    assert not read.done()
    disk.resumed.set()
    found = await read
    assert (schema.event_row(3, 0) in disk.asked) == request_.key.startswith(b"l")
    peer.server.store.engine.cold._switch.active_until = 0
    usual = await peer.kv.Range(request_)
    assert found.kvs
    assert (found.kvs, found.count, found.more) == (usual.kvs, usual.count, usual.more)


def _update(key: bytes) -> pb.TxnRequest:
    return pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=key, value=b"new"))])


@pytest.mark.parametrize(
    ("method", "request_"),
    [
        ("Put", pb.PutRequest(key=b"large", value=b"new")),
        ("Put", pb.PutRequest(key=b"large", value=b"new", prev_kv=True)),
        ("DeleteRange", pb.DeleteRangeRequest(key=b"large")),
        ("Txn", _update(b"large")),
        ("Txn", pb.TxnRequest(success=[pb.RequestOp(request_txn=_update(b"large"))])),
    ],
    ids=["plain put", "put", "delete", "txn", "nested txn"],
)
async def test_apply_waits_for_the_disk_in_a_thread_and_keeps_writes_in_order(peer, disk, method, request_):
    first = getattr(peer.kv, method)(request_)
    await until(lambda: disk.asked)
    second = peer.kv.Put(pb.PutRequest(key=b"warm", value=b"later"))
    assert (await peer.kv.Range(pb.RangeRequest(key=b"warm", serializable=True))).header.revision == 4
    disk.resumed.set()
    assert [(await write).header.revision for write in (first, second)] == [5, 6]
    assert disk.asked == [b"llarge", schema.event_row(3, 0)]


async def test_apply_prefetches_only_a_few_values_of_an_untaken_txn_branch(peer, disk, monkeypatch):
    keys = [b"named%d" % number for number in range(100)]
    disk.resumed.set()
    for key in keys:
        await peer.put(key, LARGE)
    await peer.server.store.flush()
    monkeypatch.setattr(cold_reads, "APPLY_BYTES_MAX", len(LARGE))
    gets = [pb.RequestOp(request_range=pb.RangeRequest(key=key)) for key in keys]
    await peer.kv.Txn(pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=b"warm"))], failure=gets))
    assert 0 < sum(row.startswith(schema.EVENT) for row in disk.asked) <= cold_reads._THREADS


async def test_get_that_waited_for_the_disk_returns_a_matching_value_and_revision(peer, disk):
    read = peer.kv.Range(pb.RangeRequest(key=b"small"))
    await until(lambda: disk.asked)
    peer.server.store.engine.cold._switch.active_until = 0
    await peer.put(b"small", b"new")
    disk.resumed.set()
    found = await read
    assert (found.header.revision, found.kvs[0].value) == (5, b"new")


async def test_event_loop_reads_directly_when_too_many_rows_are_queued(peer, disk, monkeypatch):
    monkeypatch.setattr(cold_reads, "WAITING_MAX", 1)
    read = peer.kv.Range(pb.RangeRequest(key=b"large"))
    await until(lambda: disk.asked)
    assert (await peer.kv.Range(pb.RangeRequest(key=b"small"))).kvs[0].value == SMALL
    assert disk.asked == [b"llarge"]
    read.cancel()


@pytest.fixture
async def engine(tmp_path):
    engine = Engine(tmp_path)
    batch = engine.batch()
    for number in range(100):
        batch.put(b"l%03d" % number, SMALL)
    engine.write(batch)
    await engine.flush()
    yield engine
    with suppress(DbClosedError):
        engine.close()


async def test_closing_the_engine_waits_for_the_reader_threads(engine):
    stuck = StuckDisk(engine)
    warming = asyncio.create_task(engine.cold.warm([b"l050"]))
    await until(lambda: stuck.asked)
    closing = asyncio.create_task(asyncio.to_thread(engine._close))  # as after a snapshot has replaced the store
    try:
        await until(lambda: not engine.cold.is_active())
        assert engine.get(b"l001") == SMALL
    finally:
        stuck.resumed.set()
        await asyncio.gather(warming, closing)
    await engine.cold.warm([b"l060"])


async def test_corruption_is_reported_by_the_read_and_not_by_the_prefetch(engine):
    [table] = engine.path.glob("*.sst")
    with table.open("r+b") as file:
        file.write(bytes(100))
    await engine.cold.warm([b"l000"])
    with pytest.raises(StoreCorrupt):
        engine.get_latest(b"000")


async def test_only_long_disk_waits_activate_the_reader_threads(engine, monkeypatch):
    def is_active(seconds: float, blocks: int, faults: int, waited: float) -> bool:
        monkeypatch.setattr(cold_reads, "monotonic", lambda: seconds)
        monkeypatch.setattr(cold_reads, "_usage_of_this_thread", lambda: cold_reads._DiskUsage(blocks, faults))
        engine.cold.note_slow_read(waited)
        return engine.cold.is_active()

    assert not is_active(1, 0, -1, 0.5)
    assert not is_active(2, 9000, -1, 0.015)  # many blocks in a short wait: a fast disk
    assert not is_active(4, 9100, -1, 0.015)
    assert not is_active(4.1, 9100, -1, 0.5)  # no blocks were read: the process waited for a core
    assert not is_active(4.1, 9500, 0, 0.5)  # the wait was caused by a page fault
    assert is_active(4.2, 9508, 0, 0.015)
    assert is_active(5, 9508, 0, 0.001)
    assert not is_active(7, 9508, 0, 0.001)


@pytest.mark.parametrize(("reads", "is_active"), [(500, False), (1500, True)])
async def test_short_disk_waits_activate_the_threads_only_if_they_add_up(engine, monkeypatch, reads, is_active):
    blocks = itertools.count(10**9, 8)
    monkeypatch.setattr(cold_reads, "monotonic", lambda: 1)
    monkeypatch.setattr(cold_reads, "_usage_of_this_thread", lambda: cold_reads._DiskUsage(next(blocks), 0))
    for _ in range(reads):
        engine.cold.note_slow_read(0.0002)
    assert engine.cold.is_active() == is_active


@pytest.mark.parametrize(("rows_a_page", "is_active"), [(10, False), (2, True)])
async def test_reader_threads_stay_active_only_while_many_rows_come_from_disk(
    engine, monkeypatch, rows_a_page, is_active
):
    blocks = itertools.count(0, 8)
    monkeypatch.setattr(cold_reads, "monotonic", lambda: 1)
    monkeypatch.setattr(cold_reads, "_usage_of_this_thread", lambda: cold_reads._DiskUsage(next(blocks), 0))
    for _ in range(100):
        engine.cold._read([schema.LATEST + b"001"] * rows_a_page, cold_reads._Allowance(0))
    assert engine.cold.is_active() == is_active


@pytest.mark.parametrize(
    "read", [lambda engine: engine.get_latest(b"001"), lambda engine: engine.latest_rows([b"001"])]
)
async def test_slow_engine_reads_activate_the_reader_threads(engine, monkeypatch, read):
    clock = itertools.count()
    monkeypatch.setattr("kvstore.store.state.mvcc.engine.database._now", lambda: next(clock))
    monkeypatch.setattr(cold_reads, "_usage_of_this_thread", lambda: cold_reads._DiskUsage(8 * next(clock), 0))
    monkeypatch.setattr(cold_reads, "_ACTIVE_SECONDS", math.inf)
    engine.cold._loop_usage = cold_reads._DiskUsage(0, 0)
    assert not engine.cold.is_active()
    read(engine)
    assert engine.cold.is_active()


async def test_range_stops_when_its_call_is_cancelled(peer, disk, monkeypatch):
    sizes = []
    release = Meter.release
    monkeypatch.setattr(Meter, "release", lambda meter: (sizes.append(meter.size), release(meter)))
    read = peer.kv.Range(pb.RangeRequest(key=b"l", range_end=b"t"))
    await until(lambda: disk.asked)
    read.cancel()
    await peer.put(b"warm")  # this put reaches the server after the cancellation
    disk.resumed.set()
    await until(lambda: sizes)
    assert sizes == [0]
