"""Runs rclone as a real S3 server on a loopback port. It verifies request signatures."""

import os
import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvstore.common import daemon_threads
from tests.support.ports import free_ports
from tests.support.waiting import wait_for


def can_serve_s3() -> bool:
    return shutil.which("rclone") is not None and "--auth-key" in subprocess.getoutput("rclone serve s3 --help")


def _environment(address: str) -> dict[str, str]:
    wanted = {"ENDPOINT": f"http://{address}", "ALLOW_HTTP": "true", "ACCESS_KEY_ID": "ann", "SECRET_ACCESS_KEY": "cat"}
    return {f"AWS_{name}": value for name, value in wanted.items()}


def use_environment(monkeypatch: pytest.MonkeyPatch, address: str) -> None:
    """Point this process and its children at the S3 server `address`, and remove all other AWS settings."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in _environment(address).items():
        monkeypatch.setenv(name, value)


def wait_for_shipping_threads() -> None:
    """Wait until the log shipping threads are idle.

    These threads outlive an embedded member. If the AWS variables changed first, the threads would send their last
    requests to another server.
    """

    def are_idle() -> bool:
        return len(daemon_threads._idle) == sum(one.name == "log shipping" for one in threading.enumerate())

    wait_for(are_idle, "the last requests of log shipping")


@contextmanager
def served_bucket(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Serve s3://backups to this process and its children, or skip the test. Yields the bucket's folder."""
    if not can_serve_s3():
        pytest.skip("needs an rclone that can serve S3")
    (folder / "backups").mkdir(parents=True)
    with s3_server(folder) as environment:
        use_environment(monkeypatch, environment["AWS_ENDPOINT"].removeprefix("http://"))
        yield folder / "backups"


@contextmanager
def s3_server(folder: Path) -> Iterator[dict[str, str]]:
    """Serve each subfolder as a bucket. Yields the environment variables that a client needs."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = ["rclone", "serve", "s3", f"--addr={address}", "--auth-key=ann,cat", str(folder)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
        try:
            assert server.stderr is not None
            assert any(address in line for line in server.stderr)
            threading.Thread(target=server.stderr.read, daemon=True).start()  # a full pipe would block the server
            yield _environment(address)
        finally:
            server.kill()


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    with served_bucket(tmp_path / "s3", monkeypatch) as folder:
        yield folder
