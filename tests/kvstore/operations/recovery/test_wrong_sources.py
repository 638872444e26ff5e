"""`kvstore restore` explains why it cannot use a source."""

import gzip
from pathlib import Path

import pytest

from kvstore.operations.backup.complete.timeline import new_name
from tests.kvstore.operations.recovery.support import restore


@pytest.mark.parametrize(("content", "cause"), [(b"", "is empty"), (gzip.compress(b"backup"), "packed with gzip")])
def test_restore_explains_that_a_file_is_empty_or_gzipped(tmp_path: Path, content: bytes, cause: str) -> None:
    (tmp_path / "a.db").write_bytes(content)
    assert cause in restore(tmp_path, tmp_path / "a.db").refusal()


def test_restore_from_the_log_subfolder_suggests_the_parent_folder(tmp_path: Path) -> None:
    (tmp_path / "backups/log" / new_name(1, 0)).mkdir(parents=True)
    assert f"give --from {tmp_path}/backups\n" in restore(tmp_path, f"{tmp_path}/backups/log/").refusal()
