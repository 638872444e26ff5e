"""Tests ranges that tests/kvstore/store/state/test_model.py leaves out: many keys, large values, and `range_small`."""

from pathlib import Path

import pytest

from kvstore import errors
from kvstore.errors import KvError
from kvstore.pb import kv_pb2
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.state.mvcc.reads.range import range_, range_small
from kvstore.store.state.mvcc.reads.small_range import SMALL_ROWS
from tests.kvstore.store.state.support import State


async def test_range_over_many_keys_supports_sorting_limits_and_old_revisions(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    values = [b"%04d" % (n * 7919 % 5000) for n in range(5000)]
    for at in range(0, 5000, 500):
        puts = [pb.PutRequest(key=b"k%04d" % n, value=values[n]) for n in range(at, at + 500)]
        await state.apply(*puts)
    everything = {"key": b"k", "range_end": b"l"}
    with state.store.view() as view:
        by_value = pb.RangeRequest(**everything, sort_target=pb.RangeRequest.VALUE)  # type: ignore[arg-type]
        found = await range_(view, by_value)
        assert [kv_pb2.KeyValue.FromString(kv).value for kv in found.kvs] == sorted(values)
        by_value.sort_order = pb.RangeRequest.DESCEND
        by_value.limit = 3
        found = await range_(view, by_value)
        assert [kv_pb2.KeyValue.FromString(kv).value for kv in found.kvs] == [b"4999", b"4998", b"4997"]
        assert (found.count, found.more) == (5000, True)
        by_value.limit = 5000
        assert not (await range_(view, by_value)).more
        for revision in (0, 2501):
            limited = pb.RangeRequest(**everything, limit=300, revision=revision)  # type: ignore[arg-type]
            found = await range_(view, limited)
            assert [kv_pb2.KeyValue.FromString(kv).key for kv in found.kvs] == [b"k%04d" % n for n in range(300)]
            assert (found.count, found.more) == (5000 if not revision else 2500, True)
    state.close()


async def test_small_range_fast_path_serves_only_small_ranges_at_the_current_revision(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    await state.apply(*[pb.PutRequest(key=b"k%03d" % n, value=b"v") for n in range(SMALL_ROWS + 50)])
    assert range_small(state.store, pb.RangeRequest(key=b"k", range_end=b"l")) is None
    assert range_small(state.store, pb.RangeRequest(key=b"k0", range_end=b"k001", revision=2)) is None
    small = range_small(state.store, pb.RangeRequest(key=b"k1", range_end=b"k2", limit=5, keys_only=True))
    assert small is not None
    assert (len(small.kvs), small.count, small.more) == (5, 78, True)
    assert not kv_pb2.KeyValue.FromString(small.kvs[0]).value
    # A range of a few large values does not count as small.
    await state.apply(*[pb.PutRequest(key=b"x%d" % n, value=bytes(200_000)) for n in range(4)])
    large = pb.RangeRequest(key=b"x", range_end=b"y")
    assert range_small(state.store, large) is None
    for revision in (0, state.store.current_revision - 1):
        large.revision = revision
        with state.store.view() as view:
            assert (await range_(view, large)).count == (3 if revision else 4)
    state.close()


async def test_compacted_and_future_revisions_are_refused(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    for n in range(5):
        await state.put(b"k", b"%d" % n)
    assert await state.apply(pb.CompactionRequest(revision=7)) == [errors.FUTURE_REVISION]
    await state.apply(pb.CompactionRequest(revision=4))
    assert await state.apply(pb.CompactionRequest(revision=4)) == [errors.COMPACTED]
    with state.store.view() as view:
        for revision, error in [(3, errors.COMPACTED), (7, errors.FUTURE_REVISION)]:
            with pytest.raises(KvError) as caught:
                await range_(view, pb.RangeRequest(key=b"k", revision=revision))
            assert caught.value == error
        for revision, value in [(4, b"2"), (5, b"3"), (6, b"4"), (0, b"4"), (-5, b"4")]:
            found = await range_(view, pb.RangeRequest(key=b"k", revision=revision))
            assert kv_pb2.KeyValue.FromString(found.kvs[0]).value == value
        # A range that ends before it begins is empty, and not an error.
        assert (await range_(view, pb.RangeRequest(key=b"k", range_end=b"a"))).count == 0
    state.close()
