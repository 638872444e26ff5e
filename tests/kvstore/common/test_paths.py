"""A path that cannot be read is not taken for one that is absent."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvstore.operations.backup.complete import identity
from kvstore.operations.recovery.rescue import is_data_directory
from kvstore.store.data import repair, start_checks
from raft.storage.dump import read_log


@pytest.mark.parametrize(
    "look",
    [
        start_checks.check_empty,
        start_checks.check_no_restore,
        repair.is_marked_corrupt,
        is_data_directory,
        identity.newest,
        identity.has_notes,
        read_log,
    ],
)
def test_only_a_missing_path_is_absent(look: Callable[[Path], Any], tmp_path: Path) -> None:
    look(tmp_path / "absent")
    with pytest.raises(OSError, match="too long"):  # an error that root gets too
        look(tmp_path / ("x" * 300))
