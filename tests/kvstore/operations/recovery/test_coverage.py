"""Tests how a member derives the restorable range of its log from the files in its timeline."""

from pathlib import Path

import pytest

from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.timeline import Base, Part, Timeline, corruption_mark
from kvstore.operations.recovery.coverage import Coverage


@pytest.mark.parametrize(
    ("bases", "parts", "expected"),
    [
        ([10], [], 10),
        ([10, 20], [], 10),
        ([10, 20], [(11, 25)], 25),
        ([10, 20, 30], [(11, 15)], 15),
        ([10, 20, 30], [(11, 20)], 20),
    ],
)
async def test_shipping_resumes_after_the_last_log_part_even_if_base_backups_are_newer(
    tmp_path: Path, bases: list[int], parts: list[tuple[int, int]], expected: int
) -> None:
    """If shipping resumed after the newest base backup, no state between the base backups could be restored."""
    bucket = Timeline.of(Bucket(tmp_path), "t").bucket
    for file in [Base(last, 1, 1) for last in bases] + [Part(last, first, 1, 1) for first, last in parts]:
        bucket.put(file.name, b"contents")
    coverage = Coverage(Bucket(tmp_path), "t", lambda: 0.0)
    await coverage.list_all()
    assert coverage.chain.next_part_after == expected
    assert coverage.chain.restorable_index == max(bases[-1], expected)


async def test_intact_part_does_not_make_up_for_an_empty_one_that_a_restore_would_read(tmp_path: Path) -> None:
    bucket = Timeline.of(Bucket(tmp_path), "t").bucket
    for file, data in {Base(10, 1, 1): b"base", Part(12, 11, 1, 1): b"part", Part(13, 11, 1, 1): b""}.items():
        bucket.put(file.name, data)
    coverage = Coverage(Bucket(tmp_path), "t", lambda: 0.0)
    await coverage.list_all()
    assert coverage.chain.restorable_index == 10


async def test_marks_of_corruption_end_with_their_files(tmp_path: Path) -> None:
    root = Bucket(tmp_path)
    coverage = Coverage(Bucket(tmp_path), "t", lambda: 0.0)
    paths = [f"log/t/{Base(10, 1, 1).name}", f"log/t/{Part(12, 11, 1, 1).name}", "kvstore-1-1.db"]
    for path in [*paths, *map(corruption_mark, paths), other := corruption_mark("log/other/base/1.db")]:
        root.put(path, b"contents")
    for count in (3, 2, 1, 0):
        await coverage.list_all()
        assert coverage.corrupt_count == count
        root.delete(paths[count - 1])
    assert [name for name, _ in root.list("log")] == [other]
