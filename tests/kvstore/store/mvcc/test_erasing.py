"""Tests which values an erasure removes from the store and its files, also while other work is running."""

import asyncio
import secrets
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from random import Random

import pytest

from kvstore.common import levels
from kvstore.pb.command_pb2 import FeatureLevel, HistoryCommand
from kvstore.pb.history_pb2 import Erasure
from kvstore.pb.kv_pb2 import Event
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store.state.mvcc import deletes, schema
from kvstore.store.state.mvcc.engine.scrubbing import scrub, unused_files
from kvstore.store.state.mvcc.hash import corrupt_key, hash_kv
from kvstore.store.state.mvcc.history import erasing
from kvstore.store.state.mvcc.history.digest import digest
from kvstore.store.state.mvcc.history.erasing import comparable_view, erase_rows, preview
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from tests.kvstore.operations.erasing_support import files_with, rows_with
from tests.kvstore.store.state.support import State
from tests.support.waiting import until

SECRET = secrets.token_hex(12).encode()
LEVEL = FeatureLevel(level=levels.DELIVERY)
KEYS = [b"a", b"a\0", b"a\0\1", b"ab", b"b", b"\xff"]


def stepping(steps: int) -> StoreOptions:
    return StoreOptions(slice_ns=steps, clock=count().__next__, large_bytes=40)


def erase(key: bytes, range_end: bytes = b"", revision: int = 0) -> HistoryCommand:
    return HistoryCommand(erase=Erasure(key=key, range_end=range_end, revision=revision))


async def finish(store: MvccStore) -> None:
    while store.erased < store.erasures:
        await erase_rows(store)


def events(store: MvccStore) -> list[Event]:
    return [Event.FromString(event) for _, event in store.scan(schema.EVENT, schema.after(schema.EVENT)).rest()]


@pytest.fixture
def state(tmp_path: Path) -> Iterator[State]:
    state = State(tmp_path / "state")
    yield state
    state.close()


@pytest.mark.parametrize("seed", range(4))
async def test_members_agree_with_a_model_however_they_interleave_erasing_and_pruning(
    tmp_path: Path, seed: int
) -> None:
    rng = Random(seed)
    eager = State(tmp_path / "eager")
    late = State(tmp_path / "late", options=stepping(2))
    pruners = [Compactor(eager.store), Compactor(late.store)]
    changes: dict[bytes, list[int]] = {key: [] for key in KEYS}
    erased: set[int] = set()
    for state in (eager, late):
        await state.apply(LEVEL)
    for _ in range(120):
        key = rng.choice(KEYS)
        choice = rng.random()
        before = eager.store.current_revision
        end = rng.choice([b"", b"", b"b", b"\0"])
        revision = rng.randint(1, before)
        value = b"v" * rng.choice([1, 50])
        for state in (eager, late):
            if choice < 0.85:
                await (state.put(key, value) if choice < 0.7 else state.delete(key))
            else:
                await (state.apply(erase(key, end, revision)) if choice < 0.96 else state.forget(revision))
        if eager.store.current_revision > before:
            changes[key].append(before + 1)
        elif 0.85 <= choice < 0.96:
            for one in [key] if not end else [one for one in KEYS if key <= one and (end == b"\0" or one < end)]:
                erased.update([at for at in changes[one] if at <= revision][:-1])
        await finish(eager.store)
    await asyncio.gather(finish(late.store), *[pruner.run() for pruner in pruners])
    for state in (eager, late):
        puts = [event.kv for event in events(state.store) if event.type == Event.PUT]
        assert [(kv.erased, not kv.value) for kv in puts] == [(kv.mod_revision in erased,) * 2 for kv in puts]
        assert await corrupt_key(state.store) is None
    assert await hash_kv(eager.store, 0) == await hash_kv(late.store, 0)
    span = max(eager.store.first_revision, 1), eager.store.current_revision
    assert await digest(eager.store, *span) == await digest(late.store, *span)
    eager.close()
    late.close()


async def test_apply_only_records_an_erasure_and_the_work_resumes_after_a_restart(tmp_path: Path) -> None:
    state = State(tmp_path / "state", options=stepping(20))
    await state.apply(LEVEL, *[PutRequest(key=b"k/%d" % (at % 3), value=SECRET) for at in range(600)])
    size = state.store.size_bytes()
    await state.delete(b"k/", b"k0")
    await state.apply(erase(b"k/", b"k0"))
    assert len(rows_with(state.store.engine, SECRET)) == 600
    assert state.store.size_bytes() > size
    hashing = asyncio.create_task(comparable_view(state.store))
    working = asyncio.create_task(finish(state.store))
    await until(lambda: state.store.get(schema.META_ERASED))
    assert not hashing.done(), "a hash of half an erasure would equal no other member's"
    for task in (hashing, working):
        task.cancel()
    await state.store.flush()
    state.close()

    state = State(tmp_path / "state")
    assert 0 < len(rows_with(state.store.engine, SECRET)) < 600
    await finish(state.store)
    assert rows_with(state.store.engine, SECRET) == []
    state.close()


async def test_erasure_is_ignored_below_its_feature_level(state: State) -> None:
    await state.apply(erase(b"k"))
    assert state.store.erasures == 0


async def test_view_opened_before_an_erasure_stays_consistent(state: State) -> None:
    """Otherwise a corruption check that runs during an erasure would raise an alarm."""
    await state.apply(LEVEL, PutRequest(key=b"large", value=SECRET * 500), PutRequest(key=b"small", value=SECRET))
    with state.store.view() as view:
        before = await hash_kv(view, 0)
        await state.delete(b"\0", b"\0")
        await state.apply(erase(b"\0", b"\0"))
        await finish(state.store)
        assert await corrupt_key(view) is None
        assert await hash_kv(view, 0) == before


async def test_the_preview_of_a_large_range_is_a_lower_bound(state: State, monkeypatch: pytest.MonkeyPatch) -> None:
    await state.apply(*[PutRequest(key=b"k/%02d" % (at % 20), value=b"v") for at in range(60)])
    wanted = Erasure(key=b"k/", range_end=b"k0", revision=state.store.current_revision)
    found = await preview(state.store, wanted)
    assert (found.values, found.keys, found.kept, len(found.first_keys), found.more) == (40, 20, 20, 10, False)
    monkeypatch.setattr(erasing, "PREVIEW_VERSIONS_MAX", 30)
    found = await preview(state.store, wanted)
    assert (found.values, found.more) == (20, True)


async def test_scrub_removes_erased_values_from_all_levels_during_writes(
    state: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deletes, "BIG_DELETE", 2)  # a range tombstone hides the rows of `latest`
    store = state.store
    engine = state.store.engine
    numbers = count()
    engine._db.set_options({"max_bytes_for_level_base": "16384", "target_file_size_base": "16384"})

    async def write(prefix: bytes, value: bytes) -> None:
        sizes = [200] * 30 + [5000]
        await state.apply(
            *[
                PutRequest(key=b"%b%d" % (prefix, next(numbers)), value=value + secrets.token_bytes(size))
                for size in sizes
            ]
        )
        await store.flush()

    await state.apply(LEVEL)
    for _ in range(20):
        await write(b"s/", SECRET)
        await write(b"t/", b"")
    await until(lambda: not engine.merges_left)
    assert len({file["level"] for file in engine._db.live_files()}) > 1
    await state.delete(b"s/", b"s0")
    await state.apply(erase(b"s/", b"s0"))
    await finish(store)
    scrubbing = asyncio.create_task(scrub(store))
    while not (await asyncio.wait([scrubbing], timeout=0.2))[0]:
        await write(b"t/", b"")
    assert scrubbing.result()
    await until(lambda: not unused_files(engine))
    assert files_with(engine.path, SECRET) == []
    assert rows_with(engine, SECRET) == []
    assert await corrupt_key(store) is None
