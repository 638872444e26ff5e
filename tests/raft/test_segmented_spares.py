"""Tests that compacted segments are kept as spares and reused. test_segmented_crash.py covers crashes during reuse."""

import os
import sys
from pathlib import Path

import pytest

from raft.errors import Compacted
from raft.storage.directory import SPARES_MAX
from raft.storage.dump import read_log
from raft.storage.segmented import SegmentedStorage
from raft.testing.disk import Fate, SimFile, SimFileSystem
from raft.types import Configuration, Entry, HardState
from tests.raft.segmented_model import PATH, SeededRng

ALONE = Configuration((1,))
SEGMENT = 1 << 20  # larger than the zeros that a save preallocates
LARGE = b"x" * 300_000


def opened(path: Path, disk: SimFileSystem | None = None) -> SegmentedStorage:
    storage = SegmentedStorage(path, segment_bytes=SEGMENT, cache_bytes=0, file_system=disk)
    storage.load()
    if not storage.last_index:
        storage.reset(0, 0, ALONE)
    return storage


def save(storage: SegmentedStorage, count: int, data: bytes = LARGE) -> None:
    for _ in range(count):
        storage.save(HardState(1, 1, 0), [Entry(storage.last_index + 1, 1, data)], True)


def test_compacted_segments_are_kept_as_spares_and_reused(tmp_path: Path) -> None:
    storage = opened(tmp_path)
    save(storage, 45)
    storage.compact(45, ALONE)
    spares = {file.stat().st_ino for file in tmp_path.glob("*.tmp")}
    assert len(spares) == SPARES_MAX
    save(storage, 3 * SPARES_MAX)
    assert spares < {file.stat().st_ino for file in tmp_path.glob("*.log")}
    storage.close()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux gets this advice")
def test_only_full_segments_are_dropped_from_the_page_cache_and_errors_are_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dropped = []

    def refuse(descriptor: int, *arguments: int) -> None:
        dropped.append((os.fstat(descriptor).st_ino, *arguments))
        raise OSError("not supported")

    monkeypatch.setattr(os, "posix_fadvise", refuse)
    storage = opened(tmp_path)
    save(storage, 7)
    first, second, _ = sorted(tmp_path.glob("*.log"))
    assert dropped == [(file.stat().st_ino, 0, 0, os.POSIX_FADV_DONTNEED) for file in (first, second)]
    assert [entry.data for entry in storage.entries(1, 7, 8 * SEGMENT)] == [LARGE] * 7
    storage.close()


def test_reused_segment_reports_a_torn_write_but_not_its_stale_records(tmp_path: Path) -> None:
    storage = opened(tmp_path)
    save(storage, 6)
    storage.compact(6, ALONE)
    save(storage, 1, b"y" * len(LARGE))
    storage.close()
    last = max(tmp_path.glob("*.log"))
    assert LARGE in last.read_bytes()
    assert read_log(tmp_path).problems == []
    last.write_bytes(last.read_bytes().replace(b"y" * 512, b"x" * 512, 1))
    assert "torn" in read_log(tmp_path).problems[0]


@pytest.mark.parametrize("fate", list(Fate))
def test_stale_records_of_a_reused_segment_do_not_reappear_after_a_power_cut(fate: Fate) -> None:
    disk = SimFileSystem(SeededRng(1))
    storage = opened(PATH, disk)
    save(storage, 9)
    storage.compact(9, ALONE)
    new = b"y" * 600_000
    save(storage, 2, new)
    storage.save(None, [Entry(12, 1, b"not synced")], False)
    disk.power_cut(fate)
    storage = opened(PATH, disk)
    found = [entry.data for entry in storage.entries(storage.first_index, storage.last_index, 1 << 30)]
    assert found in ([new, new], [new, new, b"not synced"])


def test_read_raises_compacted_if_its_segment_is_reused_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    storage = opened(PATH, SimFileSystem(SeededRng(1)))
    save(storage, 6)

    def overtaken(file: SimFile, length: int, offset: int) -> bytes:
        monkeypatch.undo()
        storage.compact(6, ALONE)
        save(storage, 1)
        return file.pread(length, offset)

    monkeypatch.setattr(SimFile, "pread", overtaken)
    with pytest.raises(Compacted):
        storage.entries(1, 1, SEGMENT)
    assert storage.entries(7, 7, SEGMENT) == [Entry(7, 1, LARGE)]


def test_spares_may_be_removed_by_hand(tmp_path: Path) -> None:
    storage = opened(tmp_path)
    save(storage, 6)
    storage.compact(6, ALONE)
    [spare] = tmp_path.glob("*.tmp")
    spare.unlink()
    save(storage, 1)
    assert storage.entries(7, 7, SEGMENT) == [Entry(7, 1, LARGE)]
    storage.close()
