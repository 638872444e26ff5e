"""The watchers of the guide "Watches", which run until Ctrl-C. test_pages.py runs its other blocks."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.project.docs.pages import ROOT, blocks
from tests.support.cluster import Cluster, clean_environment
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

PAGE = ROOT / "docs" / "guides" / "watches.md"
KVCTL, GRPCURL = blocks(PAGE, "bash")
[PUBLISH] = blocks(PAGE, "sh")
[EVENTS] = blocks(PAGE, "text")


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Cluster(1, tmp_path_factory.mktemp("cluster"), flags=["--enable-grpc-reflection=true"]) as cluster:
        yield cluster.members[0].target


def watch_until(command: str, address: str, output: Path, is_complete: Callable[[str], bool]) -> None:
    """Run a watcher, and publish until its output is complete, since kvctl does not say when its watch has begun."""
    path = f"{sys.prefix}/bin:{os.environ['PATH']}"
    environment = {**clean_environment(), "PATH": path, "KVSTORE_URL": f"kvstore://{address}"}

    def publish_and_check() -> bool:
        assert watcher.poll() is None, output.read_text()
        subprocess.run(["bash", "-ec", PUBLISH], env=environment, check=True)
        return is_complete(output.read_text())

    with output.open("w") as file:
        words = ["bash", "-c", command.replace("127.0.0.1:2379", address)]
        watcher = subprocess.Popen(words, env=environment, stdout=file, stderr=file, start_new_session=True)
    try:
        wait_for(publish_and_check)
    finally:
        if watcher.poll() is None:
            os.killpg(watcher.pid, signal.SIGKILL)
        watcher.wait()


def test_kvctl_prints_the_published_events(address: str, tmp_path: Path) -> None:
    watch_until(KVCTL, address, tmp_path / "output", lambda text: EVENTS in text)


@pytest.mark.skipif(shutil.which("grpcurl") is None, reason="grpcurl is not installed")
def test_grpcurl_prints_the_published_events(address: str, tmp_path: Path) -> None:
    expected = ['"created": true', '"events"', "YSBsYXRlIGdvYWw=", '"DELETE"']  # the value is in base64
    watch_until(GRPCURL, address, tmp_path / "output", lambda text: all(part in text for part in expected))
