"""Cached key counts always equal the result of a fresh scan."""

import asyncio
import random
from pathlib import Path

import pytest

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import deletes
from kvstore.store.state.mvcc.leases import LeaseSweeper
from kvstore.store.state.mvcc.reads import counts
from kvstore.store.state.mvcc.reads.range import range_, range_small
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from tests.kvstore.store.state.support import State
from tests.support.seed import tiered

ALL = pb.RangeRequest(key=b"\0", range_end=b"\0", count_only=True)


async def count(store: MvccStore, request: pb.RangeRequest) -> int:
    with store.view() as view:
        return (await range_(view, request)).count


def walked(store: MvccStore, request: pb.RangeRequest) -> int:
    high = None if request.range_end == b"\0" else request.range_end
    scan = store.scan_latest(request.key, high)
    found = 0
    while not scan.done:
        found += scan.count(1000)
    return found


async def check_page(store: MvccStore, request: pb.RangeRequest) -> None:
    """Check that `range_small` and `range_` both return the right page and count."""
    keys = [row[1:] for row, _ in store.scan_latest(request.key, None).rows(1000)]
    with store.view() as view:
        answers = [range_small(store, request), await range_(view, request)]
    for found in answers:
        if found is not None:
            assert [KeyValue.FromString(kv).key for kv in found.kvs] == keys[: request.limit]
            assert (found.count, found.more) == (len(keys), len(keys) > request.limit)


@pytest.fixture
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(counts, "BLOCK_MAX", 8)
    monkeypatch.setattr(counts, "_CHUNK", 4)
    monkeypatch.setattr("kvstore.store.state.mvcc.reads.range._CHUNK", 4)
    monkeypatch.setattr("kvstore.store.state.mvcc.reads.range_source._CHUNK", 4)
    monkeypatch.setattr("kvstore.store.state.mvcc.reads.small_range.SMALL_ROWS", 4)
    monkeypatch.setattr(deletes, "BIG_DELETE", 25)


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("seed", tiered(range(8), in_ci=2))
async def test_cached_counts_equal_a_fresh_scan_under_random_writes(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    state = State(tmp_path / "s", options=StoreOptions(count_walked_min=10))
    kept = 0

    def key() -> bytes:
        return b"%c%03d" % (rng.choice(b"abc"), rng.randrange(100))

    for step in range(150):
        requests = [pb.PutRequest(key=key()) for _ in range(rng.randrange(12))]
        requests += [pb.DeleteRangeRequest(key=key()) for _ in range(rng.randrange(12))]
        if rng.random() < 0.1:
            low = key()
            requests.append(pb.DeleteRangeRequest(key=low, range_end=low[:2] + b"\xff"))
        if rng.random() < 0.03:
            requests.append(pb.DeleteRangeRequest(key=b"b", range_end=b"c"))
        if rng.random() < 0.05:
            requests.append(pb.LeaseGrantRequest(ID=step + 1, TTL=9))
            requests += [pb.PutRequest(key=key(), lease=step + 1) for _ in range(30)]
            requests.append(pb.LeaseRevokeRequest(ID=step + 1))
        rng.shuffle(requests)
        await state.apply(*requests)
        if rng.random() < 0.3:
            low = rng.choice([b"\0", b"b", key()])
            await count(state.store, pb.RangeRequest(key=low, range_end=b"\0", count_only=True))
        low, high = sorted((key(), key()))
        for request in (ALL, pb.RangeRequest(key=low, range_end=high + b"\0", count_only=True)):
            known = state.store.count_latest(request.key, None if request is ALL else request.range_end)
            kept += known is not None
            assert known in {None, walked(state.store, request)}
            assert await count(state.store, request) == walked(state.store, request)
        await check_page(state.store, pb.RangeRequest(key=low, range_end=b"\0", limit=(1, 3, 200)[step % 3]))
    assert kept > 5
    state.close()


@pytest.mark.usefixtures("small_blocks")
async def test_writes_during_a_counting_scan_are_included_in_the_cached_count(tmp_path: Path) -> None:
    ticks = iter(range(10**9))
    # The store yields at every opportunity
    options = StoreOptions(count_walked_min=10, clock=lambda: next(ticks), slice_ns=1)
    state = State(tmp_path / "s", options=options)
    await state.apply(*[pb.PutRequest(key=b"k%02d" % one) for one in range(50)])
    with state.store.view() as view:
        walk = asyncio.create_task(range_(view, ALL))
        await asyncio.sleep(0)
        assert not walk.done()
        await state.apply(pb.PutRequest(key=b"a"), pb.PutRequest(key=b"k0"), pb.DeleteRangeRequest(key=b"k49"))
        assert state.store.count_latest(b"\0", None) is None
        await state.apply(pb.PutRequest(key=b"z"))
        assert not walk.done()
        assert (await walk).count == 50  # the count at the time when the view was created
    assert state.store.count_latest(b"\0", None) == 52
    assert state.store.count_latest(b"k", b"l") == 50
    small = range_small(state.store, ALL)
    assert small is not None
    assert small.count == 52
    limited = pb.RangeRequest(key=b"\0", range_end=b"\0", limit=3)
    with state.store.view() as view:
        found = await range_(view, limited)
    assert (found.count, len(found.kvs), found.more) == (52, 3, True)
    state.close()


@pytest.mark.usefixtures("small_blocks")
async def test_abandoned_counting_scan_caches_nothing(tmp_path: Path) -> None:
    ticks = iter(range(10**9))
    state = State(tmp_path / "s", options=StoreOptions(count_walked_min=10, clock=lambda: next(ticks), slice_ns=1))
    await state.apply(*[pb.PutRequest(key=b"k%02d" % one) for one in range(50)])
    with state.store.view() as view:
        walk = range_(view, ALL)
        next(walk.__await__())
        walk.close()
    assert state.store.count_latest(b"\0", None) is None
    assert await count(state.store, ALL) == 50
    assert state.store.count_latest(b"\0", None) == 50
    state.close()


@pytest.mark.usefixtures("small_blocks")
async def test_paged_listing_scans_for_its_count_only_once(tmp_path: Path) -> None:
    """Every page reports the number of keys, but only the first page needs a scan to count them."""
    state = State(tmp_path / "s", options=StoreOptions(count_walked_min=10))
    await state.apply(*[pb.PutRequest(key=b"k%02d" % one) for one in range(50)])
    few = range_small(state.store, pb.RangeRequest(key=b"k46", range_end=b"l", limit=1))
    assert few is not None
    assert (len(few.kvs), few.count, few.more) == (1, 4, True)
    first = pb.RangeRequest(key=b"k", range_end=b"l", limit=3)
    assert range_small(state.store, first) is None
    with state.store.view() as view:
        found = await range_(view, first)
    assert (len(found.kvs), found.count, found.more) == (3, 50, True)
    await state.apply(pb.PutRequest(key=b"k001"), pb.PutRequest(key=b"k500"))
    for at, left in (b"k02\0", 48), (b"k46", 5), (b"k48", 3):
        page = range_small(state.store, pb.RangeRequest(key=at, range_end=b"l", limit=3))
        assert page is not None
        assert (len(page.kvs), page.count, page.more) == (3, left, left > 3)
    state.close()


@pytest.mark.usefixtures("small_blocks")
async def test_counts_are_cached_for_a_limited_number_of_ranges(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.store.state.mvcc.reads.count_cache.COUNTS_MAX", 2)
    state = State(tmp_path / "s", options=StoreOptions(count_walked_min=10))
    store = state.store
    await state.apply(*[pb.PutRequest(key=b"%c%02d" % (one, two)) for one in b"abc" for two in range(20)])

    def kept() -> list[int | None]:
        return [store.count_latest(low, high) for low, high in ((b"a", b"b"), (b"b", b"c"), (b"c", b"d"))]

    for low in b"ab":
        await count(store, pb.RangeRequest(key=bytes([low]), range_end=bytes([low + 1]), count_only=True))
    assert kept() == [20, 20, None]
    await state.apply(pb.PutRequest(key=b"a"), pb.DeleteRangeRequest(key=b"b07"))
    assert kept() == [21, 19, None]
    await count(store, pb.RangeRequest(key=b"c", range_end=b"d", count_only=True))
    assert kept() == [None, 19, 20]
    # This range includes the cached range of b
    await count(store, pb.RangeRequest(key=b"a", range_end=b"c", count_only=True))
    assert kept() == [21, 19, 20]
    state.close()


@pytest.mark.parametrize("first_revision", [0, 51])
async def test_paged_listing_at_a_past_revision_scans_for_its_count_only_once(
    tmp_path: Path, first_revision: int
) -> None:
    state = State(tmp_path / "s")
    keys = [b"k%02d" % one for one in range(0, 100, 2)]
    await state.apply(*[pb.PutRequest(key=key) for key in keys])

    async def page(low: bytes, revision: int, high: bytes = b"l") -> int:
        return await count(state.store, pb.RangeRequest(key=low, range_end=high, revision=revision, limit=5))

    assert await page(b"k", first_revision) == 50
    for at in range(5, 50, 5):
        await state.apply(pb.PutRequest(key=b"k%02d" % (2 * at + 1)), pb.DeleteRangeRequest(key=keys[at]))
        assert state.store.page_counts.count(51, keys[at], b"l") == 50 - at
        for low in keys[at - 1] + b"\0", keys[at], keys[at - 1], keys[at] + b"\0":
            assert await page(low, 51) == sum(key >= low for key in keys)
        assert await page(keys[at], 51, b"k95") == 48 - at
        assert await page(keys[at], state.store.current_revision - 1) == 51 - at
    state.close()


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("end", [pb.LeaseRevokeRequest(ID=5), pb.DeleteRangeRequest(key=b"b", range_end=b"c")])
async def test_unswept_lease_does_not_disable_cached_counts_of_other_keys(tmp_path: Path, end) -> None:
    """Otherwise each page of a listing would decode all later keys to count them, and starve the lease sweeper."""
    state = State(tmp_path / "s", options=StoreOptions(count_walked_min=10))
    await state.apply(pb.LeaseGrantRequest(ID=5, TTL=9))
    for prefix, lease in (b"a", 0), (b"b", 5), (b"c", 0):
        await state.apply(*[pb.PutRequest(key=prefix + b"%02d" % one, lease=lease) for one in range(50)])
    await count(state.store, ALL)
    await state.apply(end)
    assert state.store.ended
    assert (state.store.count_latest(b"a", b"a40"), state.store.count_latest(b"c10", None)) == (40, 40)
    for low, high in (b"a", b"b00"), (b"b49\0", b"\0"):
        request = pb.RangeRequest(key=low, range_end=high, limit=3)
        assert await count(state.store, request) == 50
        page = range_small(state.store, request)
        assert page is not None
        assert page.count == 50
    for low, high in (b"a", b"b00\0"), (b"b49", b"\0"):
        assert await count(state.store, pb.RangeRequest(key=low, range_end=high, limit=3)) == 50
    state.close()


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("seed", tiered(range(8), in_ci=3))
async def test_counts_agree_with_a_model_while_leases_are_swept(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    ticks = iter(range(10**9))
    options = StoreOptions(count_walked_min=10, clock=lambda: next(ticks), slice_ns=1)
    state = State(tmp_path / "s", options=options)
    model = {}
    sweep = asyncio.create_task(asyncio.sleep(0))
    for _ in range(60):
        lease = rng.randrange(1, 4)
        prefix = rng.choice(b"abcde")
        puts = {b"%c%03d" % (prefix, rng.randrange(100)): lease for _ in range(rng.choice([3, 50]))}
        puts |= {b"%c%03d" % (rng.choice(b"abcde"), rng.randrange(100)): 0 for _ in range(10)}
        await state.apply(
            pb.LeaseGrantRequest(ID=lease, TTL=9), *[pb.PutRequest(key=key, lease=its) for key, its in puts.items()]
        )
        model |= puts
        if rng.random() < 0.5:
            await state.apply(pb.LeaseRevokeRequest(ID=lease))
            model = {key: its for key, its in model.items() if its != lease}
            if rng.random() < 0.3:
                await state.apply(pb.LeaseGrantRequest(ID=lease, TTL=9), pb.LeaseRevokeRequest(ID=lease))
        elif rng.random() < 0.3:
            await state.apply(pb.PutRequest(key=b"e"), pb.DeleteRangeRequest(key=b"b020", range_end=b"c050"))
            model = {key: its for key, its in model.items() if not b"b020" <= key < b"c050"} | {b"e": 0}
        if rng.random() < 0.1:
            sweep.cancel()
            await asyncio.wait([sweep])
            await state.store.flush()
            state.close()
            sequence = state.sequence
            state = State(tmp_path / "s", options=options)
            state.sequence = sequence  # requests with an earlier number would be dropped as repeats
        if sweep.done() and rng.random() < 0.5:
            sweep = asyncio.create_task(LeaseSweeper(state.store).run())
        if rng.random() < 0.3:
            await asyncio.wait([sweep])
        for _ in range(6):
            low, high = sorted(rng.sample([b"a", b"b", b"b050", b"c", b"d", b"d020", b"e", b"f"], 2))
            request = pb.RangeRequest(key=low, range_end=high, limit=2)
            expected = sum(low <= key < high for key in model)
            small = range_small(state.store, request)
            assert small is None or small.count == expected
            assert await count(state.store, request) == expected
    await asyncio.wait([sweep])
    state.close()


@pytest.mark.usefixtures("small_blocks")
async def test_keys_stay_hidden_until_the_last_lease_is_swept(tmp_path: Path) -> None:
    ticks = iter(range(10**9))
    state = State(tmp_path / "s", options=StoreOptions(count_walked_min=10, clock=lambda: next(ticks), slice_ns=1))
    for lease in (1, 2):
        await state.apply(pb.LeaseGrantRequest(ID=lease, TTL=9))
        await state.apply(*[pb.PutRequest(key=b"%d%03d" % (lease, one), lease=lease) for one in range(600)])
    with state.store.view() as view:  # this scan finishes after the revokes, so its counts must not be cached
        walk = view.begin_counts(b"\0", None)
        assert walk is not None
        walk.add_block(view.scan(walk.low, walk.high).keys(1200))
        await state.apply(pb.LeaseRevokeRequest(ID=1), pb.LeaseRevokeRequest(ID=2))
        walk.finish()
    sweep = asyncio.create_task(LeaseSweeper(state.store).run())
    while not sweep.done():
        assert walked(state.store, ALL) == 0
        await asyncio.sleep(0)
    assert await count(state.store, ALL) == 0
    assert not state.store.may_have_stale_rows(b"\0", None)
    state.close()
