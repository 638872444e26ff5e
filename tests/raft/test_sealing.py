"""Tests that sealing and then compacting a log removes its earlier entries from every file."""

from pathlib import Path

import pytest

from raft.storage.segmented import SegmentedStorage
from raft.types import Configuration, Entry, HardState

ONE = Configuration((1,))
SECRET = b"hunter2!" * 40


def open_log(path: Path) -> SegmentedStorage:
    log = SegmentedStorage(path, segment_bytes=4096)
    if not log.load().configuration.voters:
        log.reset(0, 0, ONE)
    return log


def append(log: SegmentedStorage, data: bytes, count: int, term: int = 1, first: int = 0) -> None:
    first = first or log.last_index + 1
    for index in range(first, first + count):
        log.save(HardState(term, 1, 0), [Entry(index, term, data)], False)


def holders(path: Path) -> list[str]:
    return [file.name for file in path.iterdir() if SECRET[:8] in file.read_bytes()]


def test_sealed_entries_are_purged_from_spare_and_reused_segments(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    append(log, SECRET, 60)
    log.compact(40, ONE)
    assert any(name.endswith(".tmp") for name in holders(tmp_path))
    log.seal()
    assert log.sealed_index == 60
    log.compact(55, ONE)  # these segments must not become spares for the next entries
    append(log, b"x" * 300, 30)
    assert holders(tmp_path)
    log.compact(60, ONE)
    assert (holders(tmp_path), log.sealed_index) == ([], None)
    log.close()
    log = open_log(tmp_path)
    assert [entry.index for entry in log.entries(61, 90, 1 << 20)] == list(range(61, 91))
    log.close()


def test_overwritten_entries_are_purged_too(tmp_path: Path) -> None:
    log = open_log(tmp_path)
    append(log, b"x", 2)
    append(log, SECRET, 5)
    log.seal()
    append(log, b"y", 1, term=2, first=3)
    assert log.sealed_index == 2, "an idle cluster might never reach entry 7 again"
    log.compact(2, ONE)
    assert holders(tmp_path) == []
    log.close()
    log = open_log(tmp_path)
    assert [entry.data for entry in log.entries(3, log.last_index, 100)] == [b"y"]
    log.close()


@pytest.mark.parametrize("is_reset", [False, True])
def test_log_without_entries_is_purged_of_old_data(tmp_path: Path, is_reset: bool) -> None:
    log = open_log(tmp_path)
    append(log, SECRET, 25)
    log.compact(25, ONE)
    if is_reset:
        log.reset(99, 1, ONE)  # the reset reuses a spare segment
    last = log.last_index
    log.seal()
    log.compact(last, ONE)
    assert (holders(tmp_path), log.sealed_index) == ([], None)
    log.close()
    log = open_log(tmp_path)
    assert (log.first_index, log.last_index, log.term_at(last)) == (last + 1, last, 1)
    log.close()
