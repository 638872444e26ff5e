"""What a running client and its logins do when another cluster appears at their address."""

import shutil
from contextlib import nullcontext
from pathlib import Path

import grpc
import pytest

from kvstore.client import SyncClient
from kvstore.client.errors import UnrelatedCluster
from kvstore.embedded import Member
from kvstore.pb.rpc_pb2 import AuthenticateRequest, RangeRequest
from kvstore.pb.rpc_pb2_grpc import AuthStub, KVStub
from tests.kvstore.operations.recovery.support import at_level_11, restore


def port_of(member: Member) -> int:
    return int(member.address.rpartition(":")[2])


def save(client: SyncClient, kind: str, file: Path) -> Path:
    file.write_bytes(b"".join(part.blob for part in getattr(client, kind)()))
    return file


def assert_refuses_stranger(client: SyncClient, port: int) -> None:
    with Member(None, port), pytest.raises(UnrelatedCluster):
        client.get("k")


def test_wiped_cluster_is_refused_although_it_has_the_same_id(tmp_path: Path) -> None:
    with Member(tmp_path / "own") as own, SyncClient(own.address) as client:
        own_id = client.put("k", "own").header.cluster_id
        lease = client.lease_grant(600).id
        own.stop()
        with Member(tmp_path / "wiped", port_of(own)) as wiped, SyncClient(wiped.address) as stranger:
            for call in (
                lambda: client.put("k", "leaked"),
                lambda: client.get("k"),
                lambda: client.lease_revoke(lease),
            ):
                with pytest.raises(UnrelatedCluster) as raised:
                    call()
                assert not raised.value.outcome_unknown
            found = stranger.get("k")
            assert (found.header.cluster_id, found.value) == (own_id, None)
        with Member(tmp_path / "own", port_of(own)):
            assert client.get("k", timeout=30).value == b"own"


@pytest.mark.parametrize("kind", ["backup", "snapshot"])
def test_each_try_of_a_restore_is_accepted(tmp_path: Path, kind: str) -> None:
    with Member() as old, SyncClient(old.address) as client:
        client.put("k", "old")
        file = save(client, kind, tmp_path / "file")
        old.stop()
        for token in ("first", "second"):
            data_dir = restore(tmp_path, file, f"--initial-cluster-token={token}").data_dir
            with Member(data_dir, port_of(old)):
                assert client.put("k", token, prev_kv=True).prev_kv.value == b"old"


@pytest.mark.parametrize("kind", ["backup", "snapshot"])
def test_tries_of_a_restore_from_before_level_12_are_siblings(tmp_path: Path, kind: str) -> None:
    with at_level_11(), Member() as old, SyncClient(old.address) as operator:
        file = save(operator, kind, tmp_path / "file")
    first, second = (restore(tmp_path, file, f"--initial-cluster-token={token}").data_dir for token in "ab")
    with Member(first) as member, SyncClient(member.address) as client:
        client.put("k", "first")
        member.stop()
        with Member(second, port_of(member)):
            assert client.get("k").value is None
        assert_refuses_stranger(client, port_of(member))


@pytest.mark.parametrize("hold", ["true", "false"])
def test_upgraded_cluster_and_its_backup_of_level_11_are_related(tmp_path: Path, hold: str) -> None:
    with at_level_11(), Member(tmp_path / "old") as old, SyncClient(old.address) as operator:
        file = save(operator, "backup", tmp_path / "file")
    with Member(tmp_path / "old") as old, SyncClient(old.address) as operator:
        operator.raise_feature_level()
        with SyncClient(old.address) as client:
            client.put("k", "lost")
            old.stop()
            with Member(restore(tmp_path, file).data_dir, port_of(old), hold_feature_level=hold):
                assert client.get("k").value is None
            assert_refuses_stranger(client, port_of(old))


@pytest.mark.parametrize(
    ("tokens", "way"),
    [(tokens, way) for tokens in ("simple", "jwt") for way in ("restored", "forced")]
    + [("jwt", "wiped"), ("jwt", "snapshot"), ("jwt", "forced at level 11")],
)
def test_login_from_before_is_invalid(tmp_path: Path, tokens: str, way: str) -> None:
    (tmp_path / "secret").write_text("s" * 64)
    auth_token = f"jwt,sign-method=HS256,priv-key={tmp_path / 'secret'}" if tokens == "jwt" else "simple"
    settings = {"auth_token": auth_token, "bcrypt_cost": "4"}

    def add_root(client: SyncClient) -> None:
        client.auth.user_add("root", "password")
        client.auth.user_grant_role("root", "root")
        client.auth.enable()

    def log_in(member: Member) -> str:
        with grpc.insecure_channel(member.address) as channel:
            return AuthStub(channel).Authenticate(AuthenticateRequest(name="root", password="password")).token

    def read(member: Member, token: str) -> None:
        with grpc.insecure_channel(member.address) as channel:
            KVStub(channel).Range(RangeRequest(key=b"k"), metadata=[("token", token)])

    with at_level_11() if "11" in way else nullcontext(), Member(tmp_path / "old", **settings) as old:
        with SyncClient(old.address, user="root", password="password") as client:
            add_root(client)
            save(client, "snapshot", tmp_path / "snapshot")
        token = log_in(old)
        read(old, token)

    if way == "wiped":
        data_dir = tmp_path / "wiped"
    elif way.startswith("forced"):
        data_dir = shutil.copytree(tmp_path / "old", tmp_path / "forced")
        settings["force_new_cluster"] = "true"
    else:
        data_dir = restore(tmp_path, tmp_path / ("snapshot" if way == "snapshot" else "old")).data_dir
    with Member(data_dir, **settings) as new:
        if way == "wiped":
            with SyncClient(new.address) as client:
                add_root(client)
        with pytest.raises(grpc.RpcError, match=r"invalid auth token|revision of auth store is old"):
            read(new, token)
        read(new, log_in(new))
