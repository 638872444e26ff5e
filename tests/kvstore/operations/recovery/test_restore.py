"""A restore from a snapshot file creates a complete data directory or none, and gives all members the same state."""

import asyncio
import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.operations.recovery import restore as module
from kvstore.operations.recovery.restore import RestoreError, restore
from kvstore.settings.config import ServerConfig
from kvstore.store.data.directory import first_members, open_member
from kvstore.store.state.cluster.members import cluster_id
from kvstore.store.state.mvcc.hash import hash_kv
from kvstore.store.state.mvcc.store import MvccStore
from tests.kvstore.store import startup_support
from tests.kvstore.store.startup_support import close
from tests.kvstore.store.state.support import state_hash

file = startup_support.file  # a fixture

CLUSTER = (("a", ("http://a:2380",)), ("b", ("http://b:2380",)), ("c", ("http://c:2380",)))


def config_of(tmp_path: Path, name: str = "a") -> ServerConfig:
    return ServerConfig(
        name=name, data_dir=tmp_path / "data" / name, initial_cluster=CLUSTER, initial_cluster_given=True
    )


async def restored(config: ServerConfig, file: Path, **options: int) -> module.Restored:
    return await asyncio.to_thread(lambda: restore(config, file, **options))  # type: ignore[arg-type]


async def test_all_restored_members_start_with_the_same_state(tmp_path: Path, file: Path) -> None:
    hashes = set()
    identities = []
    for name, _ in CLUSTER:
        config = config_of(tmp_path, name)
        made = await restored(config, file)
        member = await open_member(config)  # opens the directory as a starting member does
        assert member.identity.member_id == made.member_id
        assert member.identity.cluster_id == made.cluster_id == cluster_id([one.id for one in first_members(config)])
        assert member.loaded.configuration.voters == tuple(sorted(one.id for one in first_members(config)))
        assert (member.storage.first_index, member.storage.last_index) == (2, 1)
        assert (member.loaded.hard_state.term, member.loaded.hard_state.commit) == (1, 1)
        assert member.store.current_revision == 301
        hashes.add((state_hash(member.store), await hash_kv(member.store, 0)))
        identities.append(member.identity)
        close(member)
    assert len(hashes) == 1
    assert len({one.instance for one in identities}) == 3, "each is a directory of its own"
    assert len({one.member_id for one in identities}) == 3


async def test_reported_progress_stays_within_the_estimated_total(tmp_path: Path, file: Path) -> None:
    reported: list[int] = []
    await asyncio.to_thread(lambda: restore(config_of(tmp_path), file, on_progress=reported.append))
    total = module.work_bytes(file, skip_hash_check=False)
    assert 0.5 * total < sum(reported) <= total


async def test_restore_refuses_a_data_directory_that_is_not_empty(tmp_path: Path, file: Path) -> None:
    config = config_of(tmp_path)
    config.data_dir.mkdir(parents=True)
    await restored(config, file)  # an empty directory is accepted
    before = state_of(config.data_dir)
    with pytest.raises(RestoreError, match="already exists; give another --data-dir"):
        await restored(config, file)
    assert state_of(config.data_dir) == before


def state_of(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


async def test_corrupt_snapshot_files_are_refused(tmp_path: Path, file: Path) -> None:
    data = file.read_bytes()
    bad = tmp_path / "bad.db"
    config = config_of(tmp_path)

    async def refusal(content: bytes, skip: bool = False) -> str:
        bad.write_bytes(content)
        with pytest.raises(RestoreError) as refused:
            await restored(config, bad, skip_hash_check=skip)
        assert not config.data_dir.exists()
        return str(refused.value)

    flipped = data[:20_000] + bytes([data[20_000] ^ 1]) + data[20_001:]
    assert "its SHA-256 does not match" in await refusal(flipped)
    assert "ends without a SHA-256" in await refusal(data[:-32])
    assert "ends without a SHA-256" in await refusal(data[:-7])
    assert "no valid meta page" in await refusal(b"", skip=True)
    assert "no valid meta page" in await refusal(b"x" * 512 * 9, skip=True)
    noise = b"x" * 512 * 9
    assert "no valid meta page" in await refusal(noise + hashlib.sha256(noise).digest())
    assert "bytes are here" in await refusal(data[: len(data) // 2 // 512 * 512], skip=True)
    bad.unlink()
    with pytest.raises(RestoreError, match=r"bad\.db: No such file"):
        await restored(config, bad)


async def test_file_without_a_hash_is_restored_with_skip_hash_check(tmp_path: Path, file: Path) -> None:
    """A copy of etcd's DATA/member/snap/db has no hash either."""
    copy = tmp_path / "copy.db"
    copy.write_bytes(file.read_bytes()[:-32])
    made = await restored(config_of(tmp_path), copy, skip_hash_check=True)
    assert made.loaded.revision == 301


async def test_restore_writes_nothing_if_disk_space_is_short(
    tmp_path: Path, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "ROOM_BYTES", 1 << 62)
    with pytest.raises(RestoreError, match=r"needs about \d+ bytes of disk"):
        await restored(config_of(tmp_path), file)
    assert not any((tmp_path / "data").iterdir())


KILLED = """
import os, signal, sys
from pathlib import Path
from kvstore.settings.config import ServerConfig
from kvstore.operations.recovery import restore
from kvstore.store.data.folders import StateFolders
from kvstore.operations.backup.etcd import load

def die(*_, **__):
    os.kill(os.getpid(), signal.SIGKILL)

owner, name = {"rows": (load.keys, "bind_leases"), "current": (StateFolders, "switch_to"),
               "identity": (restore, "write_identity"), "rename": (Path, "rename")}[sys.argv[3]]
setattr(owner, name, die)
config = ServerConfig(name="a", data_dir=Path(sys.argv[2]), initial_cluster=(("a", ("http://a:1",)),))
restore.restore(config, Path(sys.argv[1]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("where", ["rows", "current", "identity", "rename"])
async def test_killed_restore_leaves_no_data_directory_and_can_be_repeated(
    tmp_path: Path, file: Path, where: str
) -> None:
    place = tmp_path / "data"
    command = [sys.executable, "-c", KILLED, str(file), str(place), where]
    for _ in range(2):  # the second run finds the leftovers of the first, and is killed too
        killed = await asyncio.to_thread(lambda: subprocess.run(command, check=False, capture_output=True))
        assert killed.returncode == -signal.SIGKILL, killed.stderr
        assert not place.exists()
    config = ServerConfig(name="a", data_dir=place, initial_cluster=(("a", ("http://a:1",)),))
    await restored(config, file)
    assert [path.name for path in tmp_path.iterdir() if path.name.startswith("data")] == ["data"]
    member = await open_member(config)
    assert member.store.current_revision == 301
    close(member)


async def test_second_concurrent_restore_is_refused(tmp_path: Path, file: Path) -> None:
    """The refused restore does not disturb the first one."""
    config = config_of(tmp_path)
    found: list[str] = []

    def second(_: int) -> None:
        if not found:
            with pytest.raises(RestoreError) as refused:
                restore(config, file)
            found.append(str(refused.value))

    # The first restore holds the lock while it reads rows.
    await asyncio.to_thread(lambda: restore(config, file, skip_hash_check=True, on_progress=second))
    assert "is in use by another process" in found[0]
    member = await open_member(config)
    close(member)


def kvstore(*arguments: str, cwd: Path) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("KVSTORE_", "ETCD_"))}
    return subprocess.run(
        [sys.executable, "-m", "kvstore", "restore", *arguments],
        capture_output=True,
        text=True,
        check=False,
        cwd=cwd,
        env={**environment, "COLUMNS": "200"},
    )


@pytest.mark.slow
def test_restore_command_loads_no_slow_libraries(tmp_path: Path, file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
    done = kvstore("--from", str(file), "--data-dir", "new", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    modules = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert modules & {"rocksdict", "grpc", "pydantic", "rich.console"} == {"rocksdict"}


@pytest.mark.slow
def test_restore_command_creates_the_data_directory_and_prints_a_summary(tmp_path: Path, file: Path) -> None:
    done = kvstore("--from", str(file), "--name", "m", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == [
        "restored 100 keys and 0 leases at revision 301 (compacted: 0) to m.kvstore",
        "member 8e9e05c52164694d of cluster cdf818194e3a8c32: start it with the same options",
    ]
    assert json.loads((tmp_path / "m.kvstore" / "member.json").read_text())["name"] == "m"
    again = kvstore("--from", str(file), "--name", "m", cwd=tmp_path)
    assert (again.returncode, again.stdout) == (1, "")
    assert again.stderr == "kvstore: m.kvstore already exists; give another --data-dir, or move it away\n"
    shutil.rmtree(tmp_path / "m.kvstore")
    bumped = kvstore("--from", str(file), "--bump-revision", "1000", "--mark-compacted", "--name", "m", cwd=tmp_path)
    assert "at revision 1301 (compacted: 1301)" in bumped.stdout
    store = MvccStore.open(tmp_path / "m.kvstore" / "state-1")
    assert (store.current_revision, store.compact_revision) == (1301, 1301)
    store.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        (["--bump-revision", "5"], 2, "must be given together"),
        (["--mark-compacted"], 2, "must be given together"),
        (["--name", "x", "--initial-cluster", "y=http://y:2380"], 2, "--name=x, is not in it"),
        (["--initial-cluster", "nonsense"], 2, "expected name=url"),
        (["--data-dir", "file.db"], 1, "already exists"),
    ],
)
def test_restore_command_rejects_invalid_arguments_with_a_one_line_error(
    tmp_path: Path, file: Path, arguments: list[str], code: int, text: str
) -> None:
    done = kvstore("--from", str(file), *arguments, cwd=tmp_path)
    assert done.returncode == code
    assert text in done.stderr
    assert len(done.stderr.splitlines()) == 1
    assert sorted(path.name for path in tmp_path.iterdir()) == ["file.db", "s"]
