"""Writes the samples that are named on the command line, or all of them, with the code of the releases."""

import json
import os
import subprocess
import sys
import tempfile
from contextlib import suppress
from functools import partial
from pathlib import Path

from tests.e2e.upgrades.samples.archives import BACKUPS, FOLDER, RELEASES, pack, recorded_peer_ports
from tests.support.builds import build_of, commit_of
from tests.support.cluster import Cluster, Member
from tests.support.waiting import wait_for


def build(release: str) -> Path:
    return build_of(commit_of(RELEASES[release]))


def run(release: str, *arguments: object) -> str:
    """Run Python with the code of a release, and return its output."""
    environment = os.environ | {"PYTHONPATH": str(build(release))}
    command = [sys.executable, *map(str, arguments)]
    return subprocess.check_output(command, cwd=build(release), env=environment, text=True, timeout=120)


def load(release: str, name: str, *members: Member) -> dict:
    return json.loads(run(release, FOLDER / "load.py", name, *(member.client_url for member in members)))


def install(release: str, cluster: Cluster) -> Cluster:
    for member in cluster.members:
        member.wrapper = ["env", f"--chdir={build(release)}"]
    return cluster


def killed_member(release: str, path: Path) -> list[dict]:
    with install(release, Cluster(1, path)) as cluster:
        return [load(release, "first", *cluster.members)]


def three_members(path: Path) -> list[dict]:
    """m1 is stopped halfway, m2 flushes its store every 11 entries, and m3 never does. The last two are killed."""
    release = "0.2.0-first-build"
    with recorded_peer_ports() as ports:
        cluster = install(release, Cluster(3, path, peer_ports=ports))
        m1, m2, m3 = cluster.members
        m2.arguments.append("--snapshot-count=11")
        with cluster:
            first = load(release, "first", m1, m2, m3)
            assert m1.stop() == 0
            cluster.wait_leader()
            return [first, load(release, "second", m2, m3)]


def shipping_member(release: str, path: Path) -> Cluster:
    (path / BACKUPS).mkdir()
    return install(release, Cluster(1, path, flags=[f"--backup-dir={path / BACKUPS}"]))


def wait_until_shipped(release: str, path: Path, revision: int) -> None:
    def restore() -> bool:
        with tempfile.TemporaryDirectory() as folder, suppress(subprocess.CalledProcessError):
            options = [f"--from={path / BACKUPS}", f"--at={revision}", f"--data-dir={folder}/data"]
            return f"at revision {revision} " in run(release, "-m", "kvstore", "restore", *options)
        return False

    wait_for(restore, f"revision {revision} to be shipped")


def shipped_log(release: str, path: Path) -> list[dict]:
    with shipping_member(release, path) as cluster:
        (member,) = cluster.members
        wait_until_shipped(release, path, 1)  # so the base backup is empty, and a restore replays every write
        acknowledged = [load(release, name, member) for name in ("first", "second")]
        wait_until_shipped(release, path, acknowledged[-1]["revision"])
        return acknowledged


def shipped_raise(path: Path) -> list[dict]:
    """The first load runs at feature level 3, and the second at level 11."""
    old, new = "0.2.0-first-build", "0.7.0"
    with shipping_member(old, path) as cluster:
        (member,) = cluster.members
        wait_until_shipped(old, path, 1)
        first = load(old, "first", member)
        assert member.stop() == 0
        install(new, cluster).start()
        run(new, "-m", "kvstore.kvctl.main", f"--endpoints={member.client_url}", "feature-level", "--raise")
        second = load(new, "second", member)
        wait_until_shipped(new, path, second["revision"])
        return [first, second]


SAMPLES = {
    **{f"killed-{release}": partial(killed_member, release) for release in RELEASES},
    "three-members": three_members,
    "shipped-0.2.0-first-build": partial(shipped_log, "0.2.0-first-build"),
    "shipped-0.2.0-last-build": partial(shipped_log, "0.2.0-last-build"),
    "shipped-raise": shipped_raise,
}

if __name__ == "__main__":
    for sample in sys.argv[1:] or SAMPLES:
        with tempfile.TemporaryDirectory() as folder:
            pack(sample, Path(folder), SAMPLES[sample](Path(folder)))
        print(f"wrote {sample}")
