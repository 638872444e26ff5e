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


def test_files_come_back_whole_and_the_newest_stay(served: Path, tmp_path: Path) -> None:
    large = os.urandom(bucket.PART_BYTES + 1000)
    for name, data in {"k-1.db": b"1", "k-2.db": b"2", "k-3.db": large, "k-9.db": b"9", "a note": b"mine"}.items():
        (tmp_path / name).write_bytes(data)
        bucket.upload(tmp_path / name, "s3://backups/ours")
    bucket.upload(tmp_path / "k-1.db", "s3://backups/ours2")
    bucket.prune("s3://backups/ours", "k-*.db", 2, "k-3.db")
    left = sorted(str(file.relative_to(served)) for file in served.glob("*/*"))
    assert left == ["ours/a note", "ours/k-2.db", "ours/k-3.db", "ours/k-9.db", "ours2/k-1.db"]
    bucket.download("s3://backups/ours/k-3.db", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == large


def test_errors_name_their_cause(served: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(bucket.BucketError, match=r"s3://backups: .*none.db not found"):
        bucket.download("s3://backups/none.db", tmp_path / "file")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "dog")
    with pytest.raises(bucket.BucketError, match="SignatureDoesNotMatch"):
        bucket.upload(tmp_path / "file", "s3://backups")
