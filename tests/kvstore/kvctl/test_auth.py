"""Tests kvctl's user, role and auth commands against etcdctl's output, and the client's authentication."""

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client
from kvstore.client.errors import ClientError, InvalidRequest, PermissionDenied, WatchCanceled
from tests.kvstore.client.clusters import Cluster
from tests.kvstore.kvctl.processes import Outcome, environment, etcdctl, kvctl, run, steady
from tests.support import cluster

pytestmark = pytest.mark.slow

BOTH: list[tuple[list[str], bytes]] = [
    (["role", "add", "web"], b""),
    (["role", "grant-permission", "web", "readwrite", "a/", "--prefix"], b""),
    (["role", "grant-permission", "web", "read", "b", "c"], b""),
    (["role", "grant-permission", "web", "write", "d", "--from-key"], b""),
    (["role", "get", "web"], b""),
    (["role", "get", "web", "-w", "json"], b""),
    (["role", "get", "web", "-w", "fields"], b""),
    (["role", "revoke-permission", "web", "d", "--from-key"], b""),
    (["role", "revoke-permission", "web", "b", "c"], b""),
    (["user", "add", "ann:secret"], b""),
    (["user", "add", "dora", "--no-password", "-w", "json"], b""),
    (["user", "list", "-w", "json"], b""),
    (["user", "grant-role", "ann", "web"], b""),
    (["user", "get", "ann", "--detail"], b""),
    (["user", "get", "ann", "-w", "json"], b""),
    (["user", "passwd", "ann", "--interactive=false"], b"other\n"),
    (["user", "add", "root:rootpw"], b""),
    (["auth", "enable"], b""),
    (["--user", "root:rootpw", "auth", "status"], b""),
    (["--user", "root", "--password", "rootpw", "auth", "status", "-w", "json"], b""),
    (["--user", "root:rootpw", "user", "delete", "dora"], b""),
    (["--user", "root:rootpw", "role", "delete", "web"], b""),
    (["--user", "root:rootpw", "auth", "disable"], b""),
]
TIDY = [*(["user", "delete", name] for name in ("ann", "root")), ["role", "delete", "root"]]


class OneMember(Cluster):
    def __init__(self, folder: Path) -> None:
        cluster.Cluster.__init__(self, 1, folder)


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with OneMember(tmp_path_factory.mktemp("auth")) as running:
        yield running


def test_auth_commands_print_the_same_as_etcdctl(alone: Cluster) -> None:
    def play(tool: Any) -> list[bytes]:
        outputs = [steady(tool(arguments, stdin).ok()) for arguments, stdin in BOTH]
        for arguments in TIDY:
            kvctl(alone, *arguments).ok()
        # The auth revision keeps growing from one run to the next.
        return [re.sub(rb'(AuthRevision: |"authRevision":)\d+', rb"\1N", one) for one in outputs]

    def theirs(arguments: list[str], stdin: bytes) -> Outcome:
        return etcdctl(alone, arguments, stdin)

    ours = play(lambda arguments, stdin: kvctl(alone, *arguments, stdin=stdin))
    for (arguments, _), mine, other in zip(BOTH, ours, play(theirs), strict=True):
        assert mine == other, arguments


@pytest.fixture
def with_auth(alone: Cluster) -> Iterator[Cluster]:
    """A cluster with authentication and the users root:rootpw and ann:secret. Ann may read and write under a/."""
    for arguments in (
        ["user", "add", "root:rootpw"],
        ["user", "add", "ann:secret"],
        ["role", "add", "own"],
        ["role", "grant-permission", "own", "readwrite", "a/", "--prefix"],
        ["user", "grant-role", "ann", "own"],
        ["auth", "enable"],
    ):
        kvctl(alone, *arguments).ok()
    yield alone
    kvctl(alone, "--user=root:rootpw", "auth", "disable").ok()
    for arguments in (["user", "delete", "root"], ["user", "delete", "ann"], ["role", "delete", "own"]):
        kvctl(alone, *arguments).ok()


def test_users_and_roles_can_be_printed_as_tables(with_auth: Cluster) -> None:
    def rows(*arguments: str) -> list[list[str]]:
        lines = kvctl(with_auth, "--user=root:rootpw", *arguments, "-w", "table").ok().decode().splitlines()
        return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines if line.startswith("|")]

    assert rows("user", "list") == [["USER"], ["ann"], ["root"]]
    assert ["own"] in rows("role", "list")
    assert rows("user", "get", "ann") == [["ROLE"], ["own"]]
    what = [["ROLE", "MAY", "KEY", "RANGE END"], ["own", "readwrite", '"a/"', '"a0"']]
    assert rows("role", "get", "own") == rows("user", "get", "ann", "--detail") == what
    kvctl(with_auth, "--user=root:rootpw", "user", "list", "-w", "fields").failed(2, "does not support -w fields")


def test_auth_errors_tell_the_user_what_to_do(with_auth: Cluster) -> None:
    kvctl(with_auth, "get", "a/1").failed(1, "user name is empty", "--user")
    kvctl(with_auth, "endpoint", "status").failed(1, "user name is empty", "--user")
    kvctl(with_auth, "--user=ann:wrong", "get", "a/1").failed(1, "invalid user ID or password", "--password")
    kvctl(with_auth, "--user=ann:secret", "get", "b").failed(1, "permission denied", "kvctl user get")
    kvctl(with_auth, "--password=x", "get", "b").failed(2, "also requires --user")
    kvctl(with_auth, "user", "add", ":x").failed(2, "needs a name")
    kvctl(with_auth, "user", "add", "eve", "--interactive=false").failed(2, "empty password")
    kvctl(with_auth, "role", "grant-permission", "own", "all", "k").failed(2, "no such permission")
    kvctl(with_auth, "--user=root:rootpw", "role", "grant-permission", "own", "read", "b", "a").failed(
        1, "a range must end"
    )


def test_credentials_can_come_from_the_environment_or_the_config_file(with_auth: Cluster, tmp_path: Path) -> None:
    where = f"--endpoints={with_auth.endpoints[0]}"
    for more in (
        {"KVCTL_USER": "ann:secret"},
        {"KVCTL_USER": "ann", "KVCTL_PASSWORD": "secret"},
        {"ETCDCTL_USER": "ann:secret"},
    ):
        assert run("kvctl", where, "put", "a/1", "x", **more).ok() == b"OK\n"
    config = tmp_path / "kvctl.yaml"
    config.write_text("user: ann\npassword: secret\n")
    assert run("kvctl", where, f"--config={config}", "get", "a/1", "--print-value-only").ok() == b"x\n"
    assert "secret" not in environment()


# -- the client --------------------------------------------------------------------------------------


async def test_client_logs_in_again_when_its_token_is_rejected(with_auth: Cluster) -> None:
    """This covers a token that was invalidated by a password change and a missing token, for reads and writes."""
    async with (
        Client(with_auth.endpoints, user="ann", password="secret") as ann,
        Client(with_auth.endpoints, user="root", password="rootpw") as root,
    ):
        await ann.put("a/1", "x")
        before = ann._pool.credentials
        assert before is not None
        token = before.token
        await root.auth.user_change_password("ann", "secret")
        await ann.put("a/1", "y")
        assert before.token != token
        before._token = ""
        assert (await ann.get("a/1")).value == b"y"
        with pytest.raises(PermissionDenied):
            await ann.put("b", "x")
        await root.auth.user_change_password("ann", "new")
        with pytest.raises(InvalidRequest, match="authentication failed"):
            await ann.put("a/1", "z")
        await root.auth.user_change_password("ann", "secret")
        await ann.put("a/1", "z")


async def test_streams_log_in_again_after_their_token_is_invalidated(with_auth: Cluster) -> None:
    async with (
        Client(with_auth.endpoints, user="ann", password="secret") as ann,
        Client(with_auth.endpoints, user="root", password="rootpw") as root,
    ):
        async with ann.watch("a/", prefix=True) as watch:
            await root.auth.user_change_password("ann", "secret")  # invalidates ann's tokens, but the stream stays open
            async with ann.watch("a/2") as second:  # shares the stream, whose token is invalid by now
                await root.put("a/2", "x")
                assert (await anext(aiter(second))).events[0].kv.value == b"x"
            assert (await anext(aiter(watch))).events[0].kv.key == b"a/2"
        async with ann.watch("b") as refused:
            with pytest.raises(WatchCanceled, match="permission denied"):
                await anext(aiter(refused))
        granted = await ann.lease_grant(60)
        async with ann.lease_keep_alive(granted.id) as kept:
            await root.auth.user_change_password("ann", "secret")
            kept.send_renewal()
            async with asyncio.timeout(20):
                await ann.lease_keep_alive_once(granted.id)
        changes = [change async for change in ann.history("a/", prefix=True)]
        assert changes


async def test_client_with_credentials_works_if_authentication_is_disabled(alone: Cluster) -> None:
    async with Client(alone.endpoints, user="ann", password="whatever") as client:
        await client.put("a/1", "x")
        assert not (await client.auth.status()).enabled


async def test_unauthenticated_watch_is_cancelled_with_the_reason(with_auth: Cluster) -> None:
    async with Client(with_auth.endpoints) as client:
        async with client.watch("a/1") as refused:
            with pytest.raises(WatchCanceled, match="user name is empty"):
                await anext(aiter(refused))
        with pytest.raises(ClientError, match="user name is empty"):
            await client.get("a/1")
    assert "secret" not in repr(Client(with_auth.endpoints, user="ann", password="secret")._pool.credentials)
