"""Backups in a real server of S3, which checks signatures: rclone's."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.backup import bucket
from tests.support.ports import free_ports


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The folder behind s3://backups."""
    if shutil.which("rclone") is None or "--auth-key" not in subprocess.getoutput("rclone serve s3 --help"):
        pytest.skip("needs an rclone that can serve S3")
    folder, address = tmp_path / "s3" / "backups", f"127.0.0.1:{free_ports(1)[0]}"
    folder.mkdir(parents=True)
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    wanted = {"ENDPOINT": f"http://{address}", "ALLOW_HTTP": "true", "ACCESS_KEY_ID": "ann", "SECRET_ACCESS_KEY": "cat"}
    for name, value in wanted.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    command = ["rclone", "serve", "s3", f"--addr={address}", "--auth-key=ann,cat", str(folder.parent)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert any(address in line for line in server.stderr)
            yield folder
        finally:
            server.kill()


def test_large_files_come_back_whole(served: Path, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(large := os.urandom(bucket.CHUNK_BYTES_MIN + 1000))
    bucket.Bucket("s3://backups/ours").upload("k.db", tmp_path / "file")
    assert (served / "ours/k.db").read_bytes() == large
    bucket.download("s3://backups/ours/k.db", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == large
