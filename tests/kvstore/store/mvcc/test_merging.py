"""Defragmenting removes deleted rows from the disk, without blocking the event loop."""

import asyncio
import os
from pathlib import Path

import pytest

from kvstore.store.state.mvcc.history.pruning import Compactor
from tests.kvstore.store.state.support import State, state_hash

pytestmark = pytest.mark.slow


async def test_merged_files_hold_no_deleted_rows(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    engine = state.store.engine
    for _ in range(7):
        for at in range(500):
            await state.put(b"k%d" % at, os.urandom(2_000))
        await state.store.flush()
    # The history stays, so only overwritten rows of `latest` can be removed.
    before = engine.size_bytes()
    held = state_hash(state.store)
    assert before == pytest.approx(_on_disk(tmp_path / "s"), rel=0.02)
    async with engine.merging():
        await state.put(b"meanwhile")
        while engine.merges_left:
            await asyncio.sleep(0.01)
    assert engine.size_bytes() < before - 3_000_000
    assert _on_disk(tmp_path / "s") < before - 3_000_000
    await state.delete(b"meanwhile")
    assert state_hash(state.store) != held
    await state.store.flush()
    files = len(list((tmp_path / "s").glob("*.sst")))
    assert files > 1  # after defragmenting, a few new files are not merged at once
    state.close()


async def test_large_values_are_on_the_disk_once(tmp_path: Path) -> None:
    state = State(tmp_path / "s")
    engine = state.store.engine
    rounds = 10
    for _ in range(rounds):
        for at in range(20):
            await state.put(b"k%d" % at, os.urandom(20_000))
        await state.store.flush()
    history = rounds * 20 * 20_000
    assert history < _on_disk(tmp_path / "s") < 1.02 * history
    assert engine.size_bytes() == pytest.approx(_on_disk(tmp_path / "s"), rel=0.02)
    state.close()


async def test_defragmenting_frees_the_disk_space_of_pruned_values(tmp_path: Path) -> None:
    """Writes 80 MB to one key, then follows etcd's recipe for a full store: compact and defragment."""
    state = State(tmp_path / "s")
    engine = state.store.engine
    value = os.urandom(1_000_000)
    for number in range(80):
        await state.put(b"key", b"%d" % number + value)
        state.sinks.revisions.clear()
    await state.store.flush()
    assert _on_disk(tmp_path / "s") > 80_000_000
    await state.forget(state.store.current_revision)
    await Compactor(state.store).run()
    async with engine.merging():
        while engine.merges_left or _on_disk(tmp_path / "s") > 2_000_000:
            await asyncio.sleep(0.01)
    assert engine.size_bytes() < 2_000_000
    found = state.store.get_latest(b"key")
    assert found is not None
    assert found.endswith(value)
    state.close()


@pytest.mark.parametrize(("garbage_bytes", "is_rewritten"), [(20_000, False), (1_000_000, True)])
async def test_blob_files_are_rewritten_only_once_there_is_much_garbage(
    tmp_path: Path, garbage_bytes: int, is_rewritten: bool
) -> None:
    state = State(tmp_path / "s")

    async def add_files() -> None:
        for _ in range(9):
            await state.put(b"overwritten", os.urandom(20_000))
            await state.store.flush()
        while state.store.engine.merges_left:
            await asyncio.sleep(0.01)

    await state.put(b"stays", bytes(5000))
    await state.put(b"overwritten", os.urandom(garbage_bytes))
    await state.store.flush()
    [oldest] = (tmp_path / "s").glob("*.blob")
    await add_files()
    assert oldest.exists()
    await state.forget(state.store.current_revision)
    await Compactor(state.store).run()
    await add_files()  # compacting these files makes RocksDB find the garbage
    await add_files()
    await add_files()
    assert oldest.exists() != is_rewritten
    assert state.store.get_latest(b"stays").endswith(bytes(5000))
    state.close()


def _on_disk(path: Path) -> int:
    return sum([file.stat().st_size for file in path.iterdir() if file.suffix in (".sst", ".blob")])
