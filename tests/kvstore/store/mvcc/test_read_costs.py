"""A read costs what it returns. These tests count the rows that RocksDB hands over, so they need no clock."""

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any
from unittest.mock import Mock

import pytest
from rocksdict import ReadOptions

from kvstore.common.reserved import TOPIC_KEYS
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.history_pb2 import ReadHistoryRequest
from kvstore.queues.space.tally import Tally
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine import Engine, tombstones
from kvstore.store.state.mvcc.entry_cost import RANGES_TOO_COSTLY
from kvstore.store.state.mvcc.history.changes import read_history
from kvstore.store.state.mvcc.history.log import events_of
from kvstore.store.state.mvcc.history.state import differences, state_at
from kvstore.store.state.mvcc.reads import past, rewinding, search
from kvstore.store.state.mvcc.reads.meter import Allowance, Meter, unmetered
from kvstore.store.state.mvcc.reads.range import count_rest, range_
from kvstore.store.state.mvcc.reads.range_stream import range_stream
from kvstore.store.state.mvcc.watch import WatchLimits
from tests.kvstore.store.mvcc.watching import Watched
from tests.support.waiting import until

AGE = 5000  # rows of each kind that no read may visit
ROWS_MAX = 400  # no read returns more than 20
TOPIC = TOPIC_KEYS + b"orders/"


class Counting:
    """Wraps a database or an iterator, and records each call that visits a row."""

    def __init__(self, real: Any, visits: list[str]) -> None:
        self._real = real
        self._visits = visits

    def iter(self, *options: object) -> Counting:
        return Counting(self._real.iter(*options), self._visits)

    def __getattr__(self, name: str) -> Any:
        def call(*arguments: object) -> object:
            if name in ("get", "seek", "seek_for_prev", "next", "prev"):
                self._visits.append(name)
            return getattr(self._real, name)(*arguments)

        return call


async def age(watched: Watched) -> int:
    """Fill the store, and return a revision after which many unrelated keys have changed."""
    await watched.put(*[(b"pods/%02d" % number, b"") for number in range(20)], (TOPIC, b"message"))
    await watched.put(*[(b"pods/10/%d" % number, b"") for number in range(AGE)])
    await watched.apply(pb.DeleteRangeRequest(key=b"pods/10/", range_end=b"pods/100"))
    await watched.put(*[(b"hot/%d" % (number % 5), b"") for number in range(AGE)])
    old = watched.store.current_revision
    await watched.put(*[(b"many/%d" % number, b"") for number in range(AGE)])
    await watched.put((b"hot/1", b"new"), (b"pods/03", b"new"), (b"pods/new", b""))
    return old


def reads_of(watched: Watched, old: int) -> dict[str, Callable[[], Awaitable[object]]]:
    """Return each kind of read. None has an empty result."""
    store = watched.store
    newest = store.current_revision
    recent = newest - 3

    async def get(key: bytes, range_end: bytes, **options: Any) -> int:
        with store.view() as view:
            return (await range_(view, pb.RangeRequest(key=key, range_end=range_end, **options))).count

    async def watch(key: bytes, range_end: bytes, after: int) -> object:
        client = watched.client()
        client.create(key, range_end, start_revision=after + 1, prev_kv=True)
        await watched.sync()
        return client.take()

    async def whole(parts: AsyncIterator[object]) -> object:
        return [part async for part in parts]

    async def history(key: bytes, range_end: bytes, **options: Any) -> object:
        return await whole(read_history(store, ReadHistoryRequest(key=key, range_end=range_end, limit=10, **options)))

    async def count_messages() -> object:
        tally = Tally()
        await tally.catch_up(store)
        await tally.set_topics(store, frozenset([TOPIC]))
        return tally.series

    streamed = pb.RangeRequest(key=b"pods/", range_end=b"pods0", revision=recent)
    unread = schema.event_from(old), schema.event_from(newest)
    return {
        "count": partial(get, b"many/", b"many0", count_only=True),
        "first key": partial(get, b"many/", b"many0", limit=1, sort_order="ASCEND"),
        "last key": partial(get, b"many/", b"many0", limit=1, sort_order="DESCEND"),
        "page of many keys at a recent revision": partial(get, b"many/", b"many0", limit=10, revision=recent),
        "page among deleted keys at a recent revision": partial(get, b"pods/", b"pods0", limit=15, revision=recent),
        "hot key at an old revision": partial(get, b"hot/1", b"", revision=old - AGE // 2),
        "hot keys at an old revision": partial(get, b"hot/", b"hot0", revision=old - AGE // 2),
        "streamed range": lambda: whole(range_stream(store, streamed, 1 << 20)),
        "past state": lambda: whole(state_at(store, b"pods/", b"pods0", recent)),
        "diff": lambda: whole(differences(store, b"hot/", b"hot0", old, newest)),
        "watch of a quiet key": partial(watch, b"pods/03", b"", 1),
        "watch of keys that were hot": partial(watch, b"hot/", b"hot0", old),
        "watch among deleted keys": partial(watch, b"pods/", b"pods0", recent),
        "oldest changes": partial(history, b"hot/", b"hot0"),
        "newest changes": partial(history, b"hot/", b"hot0", backwards=True),
        "newest changes of all keys": partial(history, b"\0", b"\0", backwards=True),
        "unread changes of a subscription": lambda: whole(events_of(store, b"hot/", b"hot0", *unread)),
        "size of a topic": count_messages,
    }


@pytest.mark.plain_only("compiled scans accept only real iterators")
async def test_reads_visit_few_rows_beyond_those_that_they_return(tmp_path: Path) -> None:
    watched = Watched(tmp_path, WatchLimits(catch_up_revisions=10))
    reads = reads_of(watched, await age(watched))
    await reads["count"]()  # the first count of a range scans it
    visits: list[str] = []
    engine = watched.store.engine
    engine._db = Counting(engine._db, visits)
    engine._db_get = engine._db.get
    costs = {}
    for name, read in reads.items():
        visits.clear()
        assert await read(), name
        costs[name] = len(visits)
    assert costs["streamed range"] >= 20, "the rows are not counted"
    assert {name: rows for name, rows in costs.items() if rows > ROWS_MAX} == {}
    watched.close()


@pytest.mark.plain_only("compiled scans accept only real iterators")
async def test_range_rewinds_in_parts_if_its_changes_exceed_the_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rewinding, "CHANGED_BYTES_MAX", 8000)
    watched = Watched(tmp_path)
    live = [(b"k%02d" % number, b"") for number in range(100)]
    await watched.put(*live, *[(b"k90/%d" % number, b"") for number in range(AGE)])
    await watched.apply(pb.DeleteRangeRequest(key=b"k90/", range_end=b"k900"))
    request = pb.RangeRequest(key=b"k", range_end=b"l", revision=watched.store.current_revision, count_only=True)
    await watched.put(*live * 3)
    visits: list[str] = []
    watched.store.engine._db = Counting(watched.store.engine._db, visits)
    with watched.store.view() as view:
        assert (await range_(view, request)).count == len(live)
    assert len(visits) < AGE
    watched.close()


async def test_rewinding_keeps_its_bounded_iterators_beside_a_writer(tmp_path: Path) -> None:
    watched = Watched(tmp_path)
    await watched.put(*[(b"k%d" % number, b"") for number in range(500)])
    with watched.store.view() as view:
        source = past.scan_at_revision(view, b"k", b"l", 401)
    await watched.put((b"k", b""))  # the closed view refuses to use its unbounded iterator
    assert await count_rest(source, unmetered(), view.budget()) == 400
    assert not source.reads_versions
    watched.close()


@pytest.mark.plain_only("it replaces a class")
async def test_each_of_many_watches_builds_its_index_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    watched = Watched(tmp_path, WatchLimits(catch_up_revisions=10, catch_up_bytes=1))
    keys = [b"k%d" % number for number in range(70)]
    await watched.put(*[(b"other", b"")] * 100, *[(key, b"") for key in keys] * 3)
    indexes = Mock(wraps=search.VersionHeap)
    monkeypatch.setattr(search, "VersionHeap", indexes)
    client = watched.client()
    for key in keys:
        client.create(key, start_revision=1)
    await watched.sync()
    assert sum([len(response.events) for response in client.take()]) == 3 * len(keys)
    assert indexes.call_count == len(keys)
    watched.close()


async def test_count_at_a_revision_within_a_write_reads_no_values(tmp_path: Path) -> None:
    watched = Watched(tmp_path)
    await watched.put(*[(b"k%d" % number, bytes(5000)) for number in range(50)])
    visits: list[str] = []
    watched.store.engine._db_get = Counting(watched.store.engine._db, visits).get
    count = pb.RangeRequest(key=b"k", range_end=b"l", count_only=True, revision=50)
    await watched.apply(pb.TxnRequest(success=[{"request_put": {"key": b"k"}}, {"request_range": count}]))
    assert 0 < len(visits) < 10
    watched.close()


async def test_dry_run_of_a_txn_is_charged_for_all_values_that_apply_reads(tmp_path: Path) -> None:
    watched = Watched(tmp_path)
    await watched.put(*[(b"k%d" % number, bytes(100)) for number in range(50)])
    meter = Meter(watched.store.responses, Allowance((1000, 1000), (0, 0), RANGES_TOO_COSTLY))
    with watched.store.view() as view, meter, pytest.raises(KvError, match="ranges examine"):
        await range_(view, pb.RangeRequest(key=b"k", range_end=b"l", limit=1, sort_order="DESCEND"), meter)
    watched.close()


def engine_with_tombstones(path: Path, count: int) -> Engine:
    """Return an engine with one row in the last level, behind `count` deleted ones."""
    engine = Engine(path)
    batch = engine.batch()
    batch.put(b"q9", b"")
    engine.write(batch)
    engine._db.compact_range(None, None)
    batch = engine.batch()
    for number in range(count):
        batch.delete(b"q%08d" % number)
    batch.put(b"q9", b"")
    engine.write(batch)
    return engine


class FailingAtTombstones(Counting):
    """Wraps a database, whose iterators then fail if one move crosses more than 20 tombstones."""

    def iter(self, *given: Any) -> Any:
        options = given[0] if given else ReadOptions()
        options.set_max_skippable_internal_keys(20)
        return self._real.iter(options)


@pytest.mark.parametrize("direction", ["scan", "scan_back"])
@pytest.mark.parametrize("rows", [[], [b"r"], [b"r1", b"r2", b"r3"]], ids=len)
def test_scan_crosses_no_tombstones_outside_its_range(tmp_path: Path, direction: str, rows: list[bytes]) -> None:
    engine = Engine(tmp_path)
    batch = engine.batch()
    for number in range(100):
        batch.delete(b"q%d" % number)
        batch.delete(b"s%d" % number)
    for row in rows:
        batch.put(row, b"")
    engine.write(batch)
    engine._db = FailingAtTombstones(engine._db, [])
    for count in (1, 10):
        scan = getattr(engine, direction)(b"r", b"s")
        keys = []
        while not scan.done:
            step = scan.keys(count)
            assert scan.done == (len(step) < count)
            keys += step
        assert keys == sorted(rows, reverse=direction == "scan_back")
    engine.close()


async def test_descending_range_crosses_no_deleted_keys_before_it(tmp_path: Path) -> None:
    watched = Watched(tmp_path)
    await watched.put(*[(b"a%d" % number, b"") for number in range(100)], (b"b1", b""), (b"b2", b""), (b"c", b""))
    await watched.apply(pb.DeleteRangeRequest(key=b"a", range_end=b"b"))
    watched.store.engine._db = FailingAtTombstones(watched.store.engine._db, [])
    with watched.store.view() as view:
        result = await range_(view, pb.RangeRequest(key=b"b", range_end=b"c", limit=10, sort_order="DESCEND"))
        assert result.count == 2
        await watched.put((b"b0", b""))  # from now on, the view reads through its own iterator
        assert len(view.scan_back(*schema.latest_rows(b"b", b"c")).keys(10)) == 2
    watched.close()


async def test_many_tombstones_are_removed_before_any_scan_meets_them(tmp_path: Path) -> None:
    engine = engine_with_tombstones(tmp_path, tombstones.MEMTABLE_MAX)

    def is_clean() -> bool:
        engine.write(engine.batch())
        return not engine.tombstones.has_run(b"q", b"r", 1)

    await until(is_clean)
    engine.close()


@pytest.mark.parametrize("direction", ["scan", "scan_back"])
@pytest.mark.parametrize("rows", [[b"q9"], [b"q", b"q9"]], ids=["before the rows", "between the rows"])
async def test_few_tombstones_are_removed_if_scans_keep_crossing_them(
    tmp_path: Path, direction: str, rows: list[bytes]
) -> None:
    engine = engine_with_tombstones(tmp_path, 10_000)
    batch = engine.batch()
    batch.put(rows[0], b"")
    engine.write(batch)
    assert engine.tombstones.has_run(b"q", b"r", 1)

    def is_clean() -> bool:
        assert sorted(getattr(engine, direction)(b"q", b"r").keys(2)) == rows
        return not engine.tombstones.has_run(b"q", b"r", 1)

    await until(is_clean)
    engine.close()


@pytest.mark.parametrize("count", [0, 100])
async def test_delay_that_tombstones_cannot_explain_compacts_nothing(tmp_path: Path, count: int) -> None:
    engine = engine_with_tombstones(tmp_path, count)
    engine.note_slow_scan(b"q", b"r", 1, 0.01)
    assert not engine.tombstones._jobs
    engine.close()


async def test_close_cancels_a_compaction_and_keeps_all_rows(tmp_path: Path) -> None:
    cancelled = Event()

    class Endless(Counting):
        def compact_range(self, *arguments: object) -> None:
            cancelled.wait(10)
            self._real.compact_range(*arguments)

        def cancel_all_background(self, wait: bool) -> None:
            self._real.cancel_all_background(wait)
            cancelled.set()

    engine = engine_with_tombstones(tmp_path, 10_000)
    engine.tombstones._db = Endless(engine._db, [])
    engine.note_slow_scan(b"q", b"r", 1, 0.01)
    batch = engine.batch()
    batch.put(b"last", b"row")
    engine.write(batch)
    engine.close()
    assert cancelled.is_set()
    engine = Engine(tmp_path)
    assert engine.get(b"last") == b"row"
    engine.close()


async def test_compaction_removes_recent_tombstones(tmp_path: Path) -> None:
    watched = Watched(tmp_path)
    await watched.put(*[(b"k%d" % number, b"") for number in range(2000)])
    await watched.apply(pb.DeleteRangeRequest(key=b"k", range_end=b"l"))
    await watched.compact(watched.store.current_revision)
    await until(lambda: not watched.store.engine.tombstones.has_run(*schema.latest_rows(b"k", b"l"), 1))
    watched.close()
