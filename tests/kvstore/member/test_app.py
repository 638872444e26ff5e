"""The last log line of a member that fails says what is wrong and what to do next."""

import errno
import os
from pathlib import Path

import pytest

from kvstore.member.exits import explain
from kvstore.store.state.mvcc.engine import Engine, StoreCorrupt, StoreError, corrupt_store
from raft.errors import StorageError
from raft.storage.segment import corrupt_log

ADVICE = "free space or replace it, then start this member again"


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        (OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)), ADVICE),
        (OSError(errno.EIO, os.strerror(errno.EIO)), ADVICE),
        (StorageError("/data/log: append failed: [Errno 28] No space left on device"), ADVICE),
        (corrupt_log(Path("/data/log/1"), 17, "a record is damaged"), "add it again with an empty directory"),
        (corrupt_store("/data/state", "a row"), "move its data directory away"),
    ],
)
def test_fatal_error_is_explained_in_one_line_with_the_next_step(error: Exception, advice: str) -> None:
    line = explain(error)
    assert advice in line
    assert " ".join(str(error).split()) in line
    assert "\n" not in line


def test_store_write_failure_advises_freeing_or_replacing_the_disk(tmp_path: Path) -> None:
    engine = Engine(tmp_path / "store")
    with pytest.raises(StoreError) as error:
        engine.freeze(tmp_path / "absent" / "checkpoint")
    engine.close()
    assert "free or replace the disk, then restart" in explain(error.value)


@pytest.mark.parametrize(
    ("error", "kind", "advice"),
    [
        ("IO error: While pread offset 20375 len 2057: /data/7.sst: Input/output error", StoreError, "check the disk"),
        ("IO error: While opendir: /data: Permission denied", StoreError, "check the disk"),
        ("IO error: No such file or directory: /data/7.sst", StoreCorrupt, "move its data directory away"),
        ("Corruption: block checksum mismatch in /data/7.sst", StoreCorrupt, "move its data directory away"),
    ],
)
def test_only_corruption_advises_moving_the_data_directory_away(
    tmp_path: Path, error: str, kind: type, advice: str
) -> None:
    told: list[StoreError] = []
    engine = Engine(tmp_path / "store", on_unreadable=told.append)
    found = engine.unreadable(error)
    engine.close()
    assert type(found) is kind
    assert told == [found]
    assert error in explain(found)
    assert advice in explain(found)


def test_reading_a_closed_store_is_not_reported_as_corruption(tmp_path: Path) -> None:
    told: list[StoreError] = []
    engine = Engine(tmp_path / "store", on_unreadable=told.append)
    engine.close()
    with pytest.raises(StoreError, match="is closed"):
        engine.get(b"row")
    assert not told


def test_other_errors_are_printed_on_one_line_without_advice() -> None:
    assert explain(OSError(errno.EADDRINUSE, "taken")) == "[Errno 98] taken"
    assert explain(ValueError("two\nlines")) == "two lines"
    assert explain(KeyError()) == "KeyError()"
