"""Tests that data is unchanged after a round trip from etcd to kvstore and back through snapshot files."""

import asyncio
import json
import re
import signal
import stat
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvstore.client import Client
from kvstore.client.errors import Compacted
from kvstore.operations.backup.etcd.save import FILES_MAX
from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from kvstore.pb.auth_pb2 import Role, User
from tests.e2e.backups.etcd_state import (
    Etcd,
    dump,
    etcd_hash_kv,
    etcdctl,
    etcdutl,
    fill,
    hash_kv_of,
    leases_of,
    restore,
    revisions_of,
)
from tests.kvstore.operations.backup.bbolt.files import decode
from tests.kvstore.operations.backup.programs import ETCD_34, ETCD_NEWER, ETCDCTL_34
from tests.support.cluster import Cluster, Member
from tests.support.waiting import wait_for

MakeCluster = Callable[..., Cluster]


def restored(cluster: Cluster, snapshot: Path, *flags: str) -> Cluster:
    """Restore each member's data directory from the snapshot file, as an operator would, and start the cluster."""
    for member in cluster.members:
        said = restore(
            snapshot,
            f"--name={member.name}",
            f"--data-dir={member.data_dir}",
            f"--initial-cluster={cluster.initial_cluster}",
            f"--initial-advertise-peer-urls={member.peer_url}",
            *flags,
        )
        print(f"{member.name}: {said.splitlines()[0]}")
    cluster.start()
    return cluster


def database(path: Path) -> dict[bytes, dict[bytes, bytes]]:
    return decode(path, path.stat().st_size // 512 * 512)


async def same_everywhere(first: str, others: list[str], revisions: list[int]) -> None:
    """Assert that all clusters have the same keys at each of the revisions, and the same leases."""
    for revision in revisions:
        expected = await dump(first, revision)
        for url in others:
            assert await dump(url, revision) == expected, f"{url} at {revision}"
        print(f"revision {revision}: {len(expected)} keys, equal on {1 + len(others)}")
    leases = await leases_of(first)
    for url in others:
        assert await leases_of(url) == leases
    print(f"{len(leases)} leases with {sum(len(keys) for _, keys in leases.values())} keys, equal")


# `fill` deletes some keys, so it needs 115,000 to leave more than 100,000.
@pytest.mark.parametrize(
    "keys", [2000, pytest.param(115_000, marks=[pytest.mark.long, pytest.mark.timeout(1800)])], ids=["2k", "100k"]
)
def test_data_is_unchanged_after_a_round_trip_from_etcd_to_kvstore_and_back(
    make_cluster: MakeCluster, tmp_path: Path, keys: int
) -> None:
    first_file = tmp_path / "first.db"
    second_file = tmp_path / "second.db"
    ours = make_cluster(3)
    with Etcd(tmp_path / "first") as first:
        asyncio.run(fill(first.client_url, keys, seed=keys))
        add_users(first.client_url)
        etcdctl(first.client_url, "snapshot", "save", str(first_file))
        compact = asyncio.run(hash_kv_of(first.client_url, 0))[1]
        newest = asyncio.run(revisions_of(first.client_url))
        revisions = [compact, compact + 1, (compact + newest) // 2, newest - 1, newest]
        print(f"etcd: revision {newest}, compacted {compact}: {etcdutl('snapshot', 'status', str(first_file))}")

        restored(ours, first_file)
        urls = [member.client_url for member in ours.members]
        asyncio.run(same_everywhere(first.client_url, urls, revisions))
        assert len({asyncio.run(hash_kv_of(url, newest)) for url in urls}) == 1

        etcdctl(urls[0], "snapshot", "save", str(second_file))
        print(f"ours: {etcdutl('snapshot', 'status', str(second_file))}")
        before = database(first_file)
        after = database(second_file)
        assert after[b"key"] == before[b"key"]
        assert after[b"lease"] == before[b"lease"]
        same_users(before, after)
        etcdutl("snapshot", "restore", str(second_file), "--data-dir", str(tmp_path / "second"))
        with Etcd(tmp_path / "second") as second:
            asyncio.run(same_everywhere(first.client_url, [second.client_url], revisions))
            for revision in revisions[1:]:
                hashes = {asyncio.run(hash_kv_of(url, revision)) for url in (first.client_url, second.client_url)}
                assert hashes == {(etcd_hash_kv(after[b"key"], revision, compact), compact)}
                print(f"hashkv of both etcds and of our rows at {revision}: {hashes}")
            assert etcdctl(second.client_url, "put", "more", "1").stdout == "OK\n"
            assert asyncio.run(revisions_of(second.client_url)) == newest + 1


def same_users(before: dict[bytes, dict[bytes, bytes]], after: dict[bytes, dict[bytes, bytes]]) -> None:
    """Assert that both databases have the same auth settings, users and roles. A missing authEnabled counts as 0."""
    off = {b"authEnabled": b"\0"}
    assert off | after[b"auth"] == off | before[b"auth"]
    for bucket, kind in ((b"authUsers", User), (b"authRoles", Role)):
        found = [{name: kind.FromString(row) for name, row in one[bucket].items()} for one in (before, after)]
        assert found[0] == found[1]
        print(f"{len(found[0])} rows of {bucket.decode()}, equal")


ASKED_OF_AUTH = [
    ["auth", "status"],
    ["user", "list"],
    ["role", "list"],
    *(["user", "get", name, "-w", "json"] for name in ("root", "alice", "bob", "cert")),
    *(["role", "get", name] for name in ("reader", "writer")),
]


def add_users(url: str) -> None:
    for command in (
        *("user add root:secret", "user grant-role root root", "role add root"),
        *("user add alice:wonder", "user add bob:builder", "user add cert --no-password"),
        *("role add reader", "role add writer", "role add nobody"),
        *("role grant-permission reader read k --prefix", "role grant-permission reader read z --from-key"),
        *("role grant-permission writer readwrite w", "role grant-permission writer write k1 k3"),
        *("user grant-role alice reader", "user grant-role alice writer", "user grant-role bob writer"),
        *("role delete nobody", "user grant-role cert reader"),
    ):
        etcdctl(url, *command.split())


def answers_about_users(url: str) -> list[str]:
    """Return etcdctl's output for root's queries about users and roles, and for other users' reads and writes."""

    def said(user: str, *arguments: str) -> str:
        done = etcdctl(url, f"--user={user}", *arguments, check=False)
        error = done.stderr.strip().splitlines()[-1] if done.returncode else ""
        return f"{arguments}: {done.returncode} {_without_header(done.stdout)} {error}"

    found = [said("root:secret", *arguments) for arguments in ASKED_OF_AUTH]
    found += [said(user, "get", "k1") for user in ("alice:wonder", "bob:builder", "alice:wrong", "nobody:x", "cert:x")]
    found += [said("alice:wonder", *arguments) for arguments in (["get", "a"], ["get", "zz"], ["put", "k1", "v1"])]
    found += [said("alice:wonder", "put", key, "x") for key in ("k3", "z")]
    return [*found, said("bob:builder", "user", "list")]


def _without_header(text: str) -> str:
    return re.sub(r'"header":\{[^}]*\},?', "", text)


def test_users_and_roles_survive_a_round_trip(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """Passwords, roles and permissions are enforced identically by etcd, by kvstore and by the restored etcd."""
    save = ["--user=root:secret", "snapshot", "save"]
    first_file = tmp_path / "first.db"
    second_file = tmp_path / "second.db"
    with Etcd(tmp_path / "first") as first:
        etcdctl(first.client_url, "put", "k1", "v1")
        add_users(first.client_url)
        etcdctl(first.client_url, "auth", "enable")
        expected = answers_about_users(first.client_url)
        print("\n".join(expected))
        etcdctl(first.client_url, *save, str(first_file))
    ours = restored(make_cluster(1), first_file)
    url = ours.members[0].client_url
    assert answers_about_users(url) == expected
    denied = etcdctl(url, "--user=bob:builder", "snapshot", "save", str(second_file), check=False)
    assert "etcdserver: permission denied" in denied.stderr  # the wording of etcd after 3.5.1
    etcdctl(url, *save, str(second_file))
    before = database(first_file)
    after = database(second_file)
    same_users(before, after)
    etcdutl("snapshot", "restore", str(second_file), "--data-dir", str(tmp_path / "second"))
    with Etcd(tmp_path / "second", user="root:secret") as second:
        assert answers_about_users(second.client_url) == expected


@pytest.fixture
def small(make_cluster: MakeCluster) -> Cluster:
    """One member with ten keys, of 64 KiB each."""
    cluster = make_cluster(1)
    cluster.start()
    for number in range(10):
        cluster.kv(cluster.members[0]).Put(rpc_pb2.PutRequest(key=b"k%d" % number, value=bytes([number]) * 65536))
    return cluster


def test_restore_accepts_a_copy_of_a_running_etcds_database(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """Unlike a snapshot file, a copy of member/snap/db has no hash and contains free pages."""
    with Etcd(tmp_path / "first") as first:
        asyncio.run(fill(first.client_url, 500, seed=3))
        newest = asyncio.run(revisions_of(first.client_url))
        expected = asyncio.run(dump(first.client_url, newest))
        # Makes etcd commit its pending writes
        etcdctl(first.client_url, "snapshot", "save", str(tmp_path / "flushed.db"))
        copy = tmp_path / "copy.db"
        copy.write_bytes((tmp_path / "first/member/snap/db").read_bytes())
    ours = restored(make_cluster(1), copy, "--skip-hash-check")
    assert asyncio.run(dump(ours.members[0].client_url, newest)) == expected


def test_etcd_3_4_restores_a_kvstore_snapshot(small: Cluster, tmp_path: Path) -> None:
    if not ETCD_34.exists() or not ETCDCTL_34.exists():
        pytest.skip("etcd 3.4 is not installed (Debian packages etcd-server, etcd-client)")
    url = small.members[0].client_url
    file = tmp_path / "file.db"
    etcdctl(url, "snapshot", "save", str(file), program=ETCDCTL_34)
    etcdctl(url, "snapshot", "restore", str(file), "--data-dir", str(tmp_path / "old"), program=ETCDCTL_34)
    with Etcd(tmp_path / "old", ETCD_34) as old:
        asyncio.run(same_everywhere(url, [old.client_url], [11]))
        assert etcdctl(old.client_url, "put", "more", "1").stdout == "OK\n"


@pytest.mark.long  # these programs are not packaged, and `make etcd` takes ten minutes to build them
@pytest.mark.skipif(not ETCD_NEWER, reason="ETCD_NEWER names no folder with programs of etcd 3.6 or newer")
def test_snapshots_are_exchanged_with_etcd_3_6_or_newer(
    small: Cluster, make_cluster: MakeCluster, tmp_path: Path
) -> None:
    """Restores work in both directions. Unlike etcd 3.5, these versions need the file's storage version."""
    etcd, ctl, utl = (Path(ETCD_NEWER, name) for name in ("etcd", "etcdctl", "etcdutl"))
    url = small.members[0].client_url
    first_file = tmp_path / "first.db"
    second_file = tmp_path / "second.db"
    etcdctl(url, "snapshot", "save", str(first_file), program=ctl)
    assert json.loads(etcdutl("snapshot", "status", str(first_file), "-w", "json", program=utl))["version"] == "3.6.0"
    etcdutl("snapshot", "restore", str(first_file), "--data-dir", str(tmp_path / "new"), program=utl)
    with Etcd(tmp_path / "new", etcd) as new:
        asyncio.run(same_everywhere(url, [new.client_url], [5, 11]))
        assert etcdctl(new.client_url, "put", "more", "1", program=ctl).stdout == "OK\n"
        etcdctl(new.client_url, "snapshot", "save", str(second_file), program=ctl)
        ours = restored(make_cluster(1), second_file)
        asyncio.run(same_everywhere(new.client_url, [ours.members[0].client_url], [5, 11, 12]))


def test_restore_with_bump_revision_never_reuses_a_revision(
    small: Cluster, make_cluster: MakeCluster, tmp_path: Path
) -> None:
    """etcd#16028: a get or a watch at a revision of the old cluster fails with Compacted."""
    file = tmp_path / "file.db"
    etcdctl(small.members[0].client_url, "snapshot", "save", str(file))
    ours = restored(make_cluster(3), file, "--bump-revision=1000", "--mark-compacted")
    url = ours.members[0].client_url

    async def check() -> None:
        async with Client([url]) as client:
            found = await client.get("k", prefix=True)
            assert (found.header.revision, found.count, found.kvs[3].mod_revision) == (1011, 10, 5)
            for revision in (5, 11, 12, 1010):
                with pytest.raises(Compacted):
                    await client.get("k1", revision=revision)
                with pytest.raises(Compacted) as told:
                    async with client.watch("k", prefix=True, start_revision=revision) as watch:
                        await anext(aiter(watch))
                assert told.value.compact_revision == 1011
            async with client.watch("k", prefix=True, start_revision=1011) as watch:
                assert (await client.put("k1", "new")).header.revision == 1012
                event = (await anext(aiter(watch))).events[0]
                assert (event.kv.mod_revision, event.kv.version) == (1012, 2)
            assert (await client.get("k1", revision=1011)).value == b"\1" * 65536
            await client.compact(1012)
            with pytest.raises(Compacted):
                await client.get("k1", revision=1011)

    asyncio.run(check())

    async def hashed(url: str) -> tuple[int, int]:
        async with Client([url]) as client:
            await client.get("k")  # waits until this member has applied all acknowledged writes
        return await hash_kv_of(url, 1012)

    assert len({asyncio.run(hashed(member.client_url)) for member in ours.members}) == 1


def test_member_added_to_a_restored_cluster_gets_the_restored_data(
    small: Cluster, make_cluster: MakeCluster, tmp_path: Path
) -> None:
    """The restored data is in no log, so the new member must receive it as a snapshot."""
    file = tmp_path / "file.db"
    etcdctl(small.members[0].client_url, "snapshot", "save", str(file))
    ours = restored(make_cluster(1), file)
    new = ours.add_member()
    new.start()
    new.wait_ready()
    asyncio.run(same_everywhere(small.members[0].client_url, [new.client_url], [5, 11]))


def names(folder: Path) -> list[str]:
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*") if not path.name.endswith(".sst"))


def spooled(member: Member) -> list[str]:
    """Return the files in the data directory that the member holds open although they are unlinked."""
    found: list[str] = []
    for path in Path(f"/proc/{member.pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # the descriptor was closed meanwhile
            found.append(str(path.readlink()))
    return [name for name in found if str(member.data_dir) in name and name.endswith("(deleted)")]


def test_member_killed_while_it_sends_a_snapshot_leaves_no_file_behind(small: Cluster) -> None:
    (member,) = small.members
    for number in range(40):  # more data than the socket buffers and HTTP/2 windows hold
        small.kv(member).Put(rpc_pb2.PutRequest(key=b"large%d" % number, value=bytes(1 << 20)))
    before = [name for name in names(member.data_dir) if "/" not in name]
    stub = rpc_pb2_grpc.MaintenanceStub(member.channel)
    # At most FILES_MAX downloads run at a time. When a client cancels its download, its temporary file is released.
    streams = [stub.Snapshot(rpc_pb2.SnapshotRequest()) for _ in range(FILES_MAX)]
    assert len({next(stream).remaining_bytes for stream in streams}) == 1
    assert len(spooled(member)) == FILES_MAX
    with pytest.raises(grpc.RpcError, match="too many requests"):
        next(stub.Snapshot(rpc_pb2.SnapshotRequest()))
    for stream in streams:
        stream.cancel()

    def admitted() -> Any:
        stream = stub.Snapshot(rpc_pb2.SnapshotRequest())
        try:
            return stream, next(stream)
        except grpc.RpcError as error:
            if "too many requests" not in str(error):
                raise
            return None

    stream, first = wait_for(admitted, "the files of clients that are gone make room")
    assert first.remaining_bytes > 40_000_000
    # The temporary file is unlinked, so its space is freed when the process dies.
    assert len(spooled(member)) == 1
    assert [name for name in names(member.data_dir) if "/" not in name] == before
    member.kill()
    with pytest.raises(grpc.RpcError):
        list(stream)
    member.start()
    member.wait_ready()
    assert [name for name in names(member.data_dir) if "/" not in name] == before
    assert len(list(rpc_pb2_grpc.MaintenanceStub(member.channel).Snapshot(rpc_pb2.SnapshotRequest()))) > 1000


def test_kvctl_killed_during_snapshot_save_leaves_the_old_file_intact(small: Cluster, tmp_path: Path) -> None:
    """FILE is never partly written. The kill leaves FILE.part behind, and the next save replaces that."""
    (member,) = small.members
    url = member.client_url
    file = tmp_path / "file.db"
    part = tmp_path / "file.db.part"
    save = [
        sys.executable,
        "-c",
        "from kvstore.kvctl.main import main; main()",
        f"--endpoints={url}",
        "snapshot",
        "save",
    ]
    stopped = "import os, signal\nos.fsync = lambda _: os.kill(os.getpid(), signal.SIGKILL)\n"
    file.write_bytes(b"an older one")
    killed = [*save[:2], stopped + save[2], *save[3:], str(file)]
    assert subprocess.run(killed, check=False).returncode == -signal.SIGKILL
    assert file.read_bytes() == b"an older one"
    assert part.exists()
    done = subprocess.run([*save, str(file)], check=False, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, f"Snapshot saved at {file}\n"), done.stderr
    assert not part.exists()
    etcdctl(url, "snapshot", "save", str(tmp_path / "etcdctl.db"))
    assert file.read_bytes() == (tmp_path / "etcdctl.db").read_bytes()
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    for write_out in ("simple", "json", "table", "fields"):
        status = ["snapshot", "status", str(file), "-w", write_out]
        ours = subprocess.run([*save[:3], *status], check=True, capture_output=True, text=True)
        assert ours.stdout == etcdutl(*status)
    file.write_bytes(file.read_bytes()[:40_000])
    bad = subprocess.run([*save[:3], "snapshot", "status", str(file)], check=False, capture_output=True, text=True)
    assert bad.returncode == 1
    assert "bytes are here; copy it again" in bad.stderr
