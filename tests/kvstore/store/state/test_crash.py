"""After a crash at any step, RocksDB holds the state before or after that step, and replay reaches the same result."""

import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.engine import table_file
from kvstore.store.state.mvcc.history.pruning import Compactor
from kvstore.store.state.mvcc.store import MvccStore
from tests.kvstore.store.state.crash_child import COMPACTED, compaction_entries, delete_entries
from tests.kvstore.store.state.support import Entry, State, state_hash

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[4]


def run_to_every_crash(scenario: str, folder: Path) -> list[Path]:
    """Run the scenario once per crash point, and return the folders of the crashed runs in order."""
    done = subprocess.run(
        [sys.executable, "-m", "tests.kvstore.store.state.crash_child", scenario, str(folder)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return [folder / str(point) for point in range(int(done.stdout.split()[-1]))]


async def hashes_of(path: Path, entries: list[Entry]) -> dict[int, str]:
    """Return the state hash at every index, as computed by a member that does not crash."""
    state = State(path)
    hashes = {0: state_hash(state.store)}
    for one in entries:
        await state.feed([one])
        hashes[one.index] = state_hash(state.store)
    state.close()
    return hashes


async def test_crash_at_any_slice_of_a_big_delete_leaves_the_state_before_or_after_it(tmp_path: Path) -> None:
    entries = delete_entries()
    expected = await hashes_of(tmp_path / "reference", entries)
    crashes = run_to_every_crash("delete", tmp_path)
    assert len(crashes) > 10, "the delete was not sliced"
    hidden = 0
    for path in crashes:
        state = State(path)
        index = state.store.applied_index
        assert state_hash(state.store) == expected[index], f"crash point {path.name}"
        hidden += len(state.store.scan(schema.event_from(state.store.current_revision + 1), b"f").rows(1))
        await state.feed(entries[index:])
        assert state_hash(state.store) == expected[8], f"crash point {path.name}, replayed from {index}"
        state.close()
    assert hidden > 5, "no crash left rows of a delete that is not visible"


async def test_crash_between_the_table_files_of_a_big_delete_leaves_the_state_before_it(tmp_path: Path) -> None:
    entries = delete_entries()
    expected = await hashes_of(tmp_path / "reference", entries)
    crashes = run_to_every_crash("ingest", tmp_path)
    assert len(crashes) >= 4, "the delete wrote fewer than two files"
    for path in crashes:
        state = State(path)
        assert not (path / table_file.NAME).exists()
        assert state_hash(state.store) == expected[6], f"crash point {path.name}"
        await state.feed(entries[6:])
        assert state_hash(state.store) == expected[8], f"crash point {path.name}"
        state.close()


async def test_crash_during_compaction_keeps_the_visible_state_and_compaction_resumes(tmp_path: Path) -> None:
    """S-45: the current revision never decreases, and an interrupted compaction can be run again."""
    entries = compaction_entries()
    reference = State(tmp_path / "reference")
    await reference.feed(entries)
    expected = state_hash(reference.store)
    revision = reference.store.current_revision
    await Compactor(reference.store).run()
    assert state_hash(reference.store) == expected
    rows = version_rows(reference.store)
    for row, mark in reference.store.scan(b"v", b"w").rows(100_000):
        assert mark != schema.TOMBSTONE or schema.split_version(row)[1] >= COMPACTED
    reference.close()
    crashes = run_to_every_crash("compact", tmp_path)
    assert len(crashes) > 10, "compaction was not sliced"
    for path in crashes:
        store = MvccStore.open(path)
        assert store.current_revision == revision
        assert state_hash(store) == expected, f"crash point {path.name}"
        compactor = Compactor(store)
        await compactor.run()
        assert compactor.done_revision == COMPACTED
        assert version_rows(store) == rows, f"crash point {path.name}"
        store.close()


async def test_applied_index_matches_the_data_after_a_crash_during_a_flush(tmp_path: Path) -> None:
    flushed = 0
    for path in run_to_every_crash("flush", tmp_path):
        store = MvccStore.open(path)
        index = store.applied_index
        note = path / "flushed"
        if note.exists() and note.read_text():
            flushed += 1
            assert index >= int(note.read_text()), "an applied index was promised and is not there"
        assert index >= 40, "the flush before this one is lost"
        # There are 50 new keys per entry: exactly those up to the applied index must exist.
        keys = store.scan(b"l", b"m").keys(10_000)
        assert len(keys) == 50 * index
        assert store.current_revision == 1 + 50 * index
        store.close()
    assert flushed > 0


def version_rows(store: MvccStore) -> list[bytes]:
    return store.scan(b"v", b"w").keys(100_000)
