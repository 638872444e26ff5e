"""Tests the warnings about folders that do not outlast the service or the container."""

from pathlib import Path

import pytest

from kvstore.member import mounts
from kvstore.settings.config import resolve

HOST = "20 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n"
UNIT = HOST + "21 20 8:1 /var/tmp/systemd-private-1f-kvstore.service-x/tmp /var/tmp rw - ext4 /dev/sda1 rw\n"
CONTAINER = "20 1 0:40 / / rw - overlay overlay rw\n"


@pytest.mark.parametrize(
    ("table", "settings", "warns"),
    [
        (UNIT, {"backup-dir": "/var/tmp/b"}, True),
        (UNIT, {"backup-dir": "/srv/b", "backup-url": "file:///var/tmp/b"}, True),
        (UNIT, {"data-dir": "/var/tmp/d"}, True),
        (UNIT, {"backup-dir": "/var/tmp/b", "backup-url": "file:///srv/b"}, False),
        (UNIT, {"backup-dir": "/mnt/backups"}, False),
        (HOST, {"backup-dir": "/var/tmp/b"}, False),
        (CONTAINER, {"backup-dir": "/mnt/backups/a"}, True),
        (CONTAINER, {}, False),
        (CONTAINER + "21 20 8:1 /v /mnt/backups rw - ext4 /dev/sda1 rw\n", {"backup-dir": "/mnt/backups/a"}, False),
        ("", {"backup-dir": "/mnt/backups"}, False),
    ],
)
def test_temporary_folders_are_reported(tmp_path: Path, table: str, settings: dict[str, str], warns: bool) -> None:
    if table:
        (tmp_path / "mountinfo").write_text(table)
    config = resolve({"data-dir": "/srv/data"} | settings, {})
    assert len(list(mounts.temporary_folder_warnings(config, tmp_path / "mountinfo"))) == warns
