"""Tests the Auth service on one member: logins and their limits, early tokens, and secrets (S-63, S-75)."""

import asyncio
import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import bcrypt
import grpc.aio
import pytest
import structlog

from kvstore import errors
from kvstore.auth import tokens
from kvstore.auth.changes import TokenChange
from kvstore.auth.settings import AuthSettings
from kvstore.auth.table import Identity
from kvstore.errors import Code, KvError
from kvstore.pb import peer_pb2, peer_pb2_grpc
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.auth_pb2 import Permission, UserAddOptions
from kvstore.pb.history_pb2 import ReadHistoryRequest
from kvstore.pb.history_pb2_grpc import HistoryStub
from kvstore.pb.rpc_pb2_grpc import AuthStub, KVStub, LeaseStub, WatchStub
from kvstore.rpc.server.base import Stream
from kvstore.store import access as auth_module
from kvstore.store.access import callers, guard
from kvstore.store.access.authenticator import Authenticator
from kvstore.store.access.passwords import Passwords
from kvstore.store.access.waiting_room import LONG_READS_MAX
from kvstore.store.state.command import Op
from tests.kvstore.store.services.member import FakeServer, RunningMember
from tests.support.channels import make_channel

SECRETS = ("canary-password", "canary-value", "canary-new-password")


class Peer:
    def __init__(self, member: RunningMember, channel: Any) -> None:
        self.member = member
        self.server = member.server
        self.history: Any = HistoryStub(channel)
        self.auth: Any = AuthStub(channel)
        self.kv: Any = KVStub(channel)
        self.watch: Any = WatchStub(channel)
        self.lease: Any = LeaseStub(channel)
        self.token = ""

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        return (("token", self.token),) if self.token else ()

    async def set_up(self) -> None:
        """Create root, and ann, who may read and write [k, l)."""
        await self.auth.UserAdd(pb.AuthUserAddRequest(name="root", password=SECRETS[0]))
        await self.auth.UserGrantRole(pb.AuthUserGrantRoleRequest(user="root", role="root"))
        await self.auth.UserAdd(pb.AuthUserAddRequest(name="ann", password=SECRETS[0]))
        await self.auth.RoleAdd(pb.AuthRoleAddRequest(name="own"))
        perm = Permission(permType=Permission.READWRITE, key=b"k", range_end=b"l")
        await self.auth.RoleGrantPermission(pb.AuthRoleGrantPermissionRequest(name="own", perm=perm))
        await self.auth.UserGrantRole(pb.AuthUserGrantRoleRequest(user="ann", role="own"))
        await self.auth.AuthEnable(pb.AuthEnableRequest())
        self.token = await self.log_in("root")

    async def log_in(self, user: str, password: str = SECRETS[0]) -> str:
        return str((await self.auth.Authenticate(pb.AuthenticateRequest(name=user, password=password))).token)


async def refused(call: Any) -> KvError:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return KvError(Code(caught.value.code().value[0]), caught.value.details() or "")


@pytest.fixture
async def peer(tmp_path: Path) -> AsyncIterator[Peer]:
    async with RunningMember(tmp_path / "state") as member:
        channel = make_channel(member.url)
        peer = Peer(member, channel)
        await peer.set_up()
        yield peer
        await channel.close()


async def test_login_with_invalid_credentials_or_disabled_auth_is_refused(peer: Peer) -> None:
    carl = pb.AuthUserAddRequest(name="carl", options=UserAddOptions(no_password=True))
    await peer.auth.UserAdd(carl, metadata=peer.metadata)
    for user, password, error in (
        ("ann", "wrong", errors.AUTH_FAILED),
        ("ann", "", errors.AUTH_FAILED),
        ("ann", "x" * 100, errors.AUTH_FAILED),
        ("nobody", SECRETS[0], errors.AUTH_FAILED),
        ("", SECRETS[0], errors.AUTH_FAILED),
        ("carl", SECRETS[0], errors.NO_PASSWORD_USER),
    ):
        assert await refused(peer.log_in(user, password)) == error, user
    await peer.auth.AuthDisable(pb.AuthDisableRequest(), metadata=peer.metadata)
    assert await refused(peer.log_in("ann")) == errors.AUTH_NOT_ENABLED


async def test_password_longer_than_the_bcrypt_limit_is_refused(peer: Peer) -> None:
    long = pb.AuthUserAddRequest(name="eve", password="x" * 73)
    assert await refused(peer.auth.UserAdd(long, metadata=peer.metadata)) == errors.PASSWORD_TOO_LONG
    await peer.auth.UserAdd(pb.AuthUserAddRequest(name="eve", password="x" * 72), metadata=peer.metadata)
    assert await peer.log_in("eve", "x" * 72)


async def test_password_hash_sent_by_a_client_is_ignored(peer: Peer) -> None:
    sent = pb.AuthUserAddRequest(name="eve", password="mine", hashedPassword="aGFzaA==")
    await peer.auth.UserAdd(sent, metadata=peer.metadata)
    assert await peer.log_in("eve", "mine")
    # The client's hash must also be removed from the request when no new hash replaces it.
    sent = pb.AuthUserAddRequest(
        name="carl", password="canary-1", hashedPassword="canary-2", options=UserAddOptions(no_password=True)
    )
    await peer.auth.UserAdd(sent, metadata=peer.metadata)
    assert b"canary" not in peer.server.proposed[-1].raw


async def test_logins_beyond_the_window_wait_for_their_turns(peer: Peer) -> None:
    assert all(await asyncio.gather(*(peer.log_in("ann") for _ in range(80))))


async def test_only_root_and_the_user_itself_learn_who_overloads_a_member(peer: Peer) -> None:
    channel = make_channel(peer.member.url)
    peer.server.cluster.voters_wanted = lambda: 0
    for caller, greedy, shown in [("root", "ann", "ann"), ("ann", "ann", "ann"), ("ann", "bob", "")]:
        standing = peer_pb2.Standing(overload=peer_pb2.Overload(user=greedy, method="Put"))
        peer.server.overview.look.return_value = [peer_pb2.PeerStatus(standing=standing)]
        token = (("token", await peer.log_in(caller)),)
        [status] = (await peer_pb2_grpc.PeersStub(channel).List(peer_pb2.ListPeersRequest(), metadata=token)).peers
        assert status.standing.HasField("overload")
        assert status.standing.overload.user == shown
    await channel.close()


async def test_missing_user_costs_a_bcrypt_check_so_that_timing_reveals_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    checked = []
    monkeypatch.setattr(bcrypt, "checkpw", lambda password, hashed: checked.append(hashed) or True)
    passwords = Passwords(4)
    assert not await passwords.fits("x", b"")
    assert len(checked) == 1
    assert checked[0].startswith(b"$2b$04$")
    passwords.stop()


async def test_login_fails_if_the_password_changes_during_the_check(
    peer: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """S-63: the old password was right when it was checked, but it is changed before the token is in the log."""
    fits = Passwords.fits
    changed = False

    async def slow(self: Passwords, password: str, hashed: bytes) -> bool:
        nonlocal changed
        found = await fits(self, password, hashed)
        if not changed:
            changed = True
            request = pb.AuthUserChangePasswordRequest(name="ann", password=SECRETS[2])
            await peer.auth.UserChangePassword(request, metadata=peer.metadata)
        return found

    monkeypatch.setattr(Passwords, "fits", slow)
    assert await refused(peer.log_in("ann")) == errors.AUTH_FAILED
    assert await peer.log_in("ann", SECRETS[2])


async def test_login_gives_up_if_the_auth_revision_keeps_changing(peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    async def stale(self: Authenticator, who: Identity) -> str:
        raise errors.AUTH_OLD_REVISION.fresh()

    monkeypatch.setattr(Authenticator, "_token_for", stale)
    assert await refused(peer.log_in("ann")) == errors.AUTH_OLD_REVISION


async def test_password_change_and_user_deletion_invalidate_tokens(peer: Peer) -> None:
    get = pb.RangeRequest(key=b"k")
    ann = (("token", await peer.log_in("ann")),)
    await peer.kv.Range(get, metadata=ann)
    password = pb.AuthUserChangePasswordRequest(name="ann", password=SECRETS[2])
    await peer.auth.UserChangePassword(password, metadata=peer.metadata)
    assert await refused(peer.kv.Range(get, metadata=ann)) == errors.INVALID_AUTH_TOKEN
    ann = (("token", await peer.log_in("ann", SECRETS[2])),)
    await peer.kv.Range(get, metadata=ann)
    await peer.auth.UserDelete(pb.AuthUserDeleteRequest(name="ann"), metadata=peer.metadata)
    assert await refused(peer.kv.Range(get, metadata=ann)) == errors.INVALID_AUTH_TOKEN


async def test_changing_a_password_to_empty_disables_login(peer: Peer) -> None:
    """As in etcd 3.5, nobody can log in as that user afterwards, not even with an empty password."""
    await peer.auth.UserChangePassword(pb.AuthUserChangePasswordRequest(name="ann"), metadata=peer.metadata)
    assert await refused(peer.log_in("ann", "")) == errors.AUTH_FAILED
    assert await refused(peer.log_in("ann")) == errors.AUTH_FAILED


async def test_request_validation_comes_before_authentication(peer: Peer) -> None:
    """This is etcd's order. Errors that depend on the store's state are still hidden from unauthenticated callers."""
    many = pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=b"%d" % n)) for n in range(200)])
    assert await refused(peer.kv.Put(pb.PutRequest())) == errors.KEY_NOT_PROVIDED
    assert await refused(peer.kv.Txn(many)) == errors.TOO_MANY_OPS
    assert await refused(peer.kv.Range(pb.RangeRequest(key=b"k", revision=1 << 40))) == errors.USER_EMPTY


async def test_tokens_are_invalid_after_a_snapshot_or_a_restart(peer: Peer) -> None:
    peer.server.auth.drop_simple_tokens()  # both a snapshot install and a restart call this
    assert await refused(peer.kv.Range(pb.RangeRequest(key=b"k"), metadata=peer.metadata)) == errors.INVALID_AUTH_TOKEN


async def test_token_is_accepted_in_the_token_or_authorization_metadata(peer: Peer) -> None:
    get = pb.RangeRequest(key=b"k")
    for metadata in (
        (("token", peer.token),),
        (("authorization", peer.token),),
        (("authorization", f"Bearer {peer.token}"),),
    ):
        await peer.kv.Range(get, metadata=metadata)


# -- permissions that are revoked while a read is in flight ------------------------------------------


async def revoke(peer: Peer) -> None:
    request = pb.AuthUserRevokeRoleRequest(name="ann", role="own")
    await peer.auth.UserRevokeRole(request, metadata=peer.metadata)


async def test_queued_read_is_authorized_when_it_runs(peer: Peer) -> None:
    ann = (("token", await peer.log_in("ann")),)
    lane = peer.server.waiting_room.lane("long reads", calls_max=LONG_READS_MAX)
    place = lane.window.enter(1, int(lane.window.size), now=0)
    get = pb.TxnRequest(success=[pb.RequestOp(request_range=pb.RangeRequest(key=b"k"))])
    reading = asyncio.ensure_future(peer.kv.Txn(get, metadata=ann))
    while not lane.users:  # until the call has arrived
        await asyncio.sleep(0.001)
    await revoke(peer)
    place.leave()
    assert await refused(reading) == errors.PERMISSION_DENIED


@pytest.mark.parametrize("call", ["Range", "RangeStream", "Read"])
async def test_read_is_authorized_again_after_its_read_barrier(
    peer: Peer, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    """The RPC server's first check passes, because it sees an older state than the read does."""
    ann = (("token", await peer.log_in("ann")),)
    server = peer.server
    linearizable = peer.server.linearizable
    when = peer.server.when_linearizable

    async def revoked_first() -> None:
        monkeypatch.setattr(server, "linearizable", linearizable)
        await revoke(peer)
        await linearizable()

    def when_revoked(done: Any, reads: int) -> None:
        monkeypatch.setattr(server, "when_linearizable", when)
        asyncio.ensure_future(revoke(peer)).add_done_callback(lambda _: when(done, reads))

    monkeypatch.setattr(server, "linearizable", revoked_first)
    monkeypatch.setattr(server, "when_linearizable", when_revoked)
    if call == "Range":
        reading = peer.kv.Range(pb.RangeRequest(key=b"k"), metadata=ann)
    elif call == "RangeStream":
        reading = anext(aiter(peer.kv.RangeStream(pb.RangeRequest(key=b"k"), metadata=ann)))
    else:
        reading = anext(aiter(peer.history.Read(ReadHistoryRequest(key=b"k"), metadata=ann)))
    assert await refused(reading) == errors.PERMISSION_DENIED


# -- tokens that arrive before the member has applied their log entry --------------------------------


def early_token(server: FakeServer) -> tuple[str, TokenChange]:
    """Commit one more log entry at the leader. Return the token that it makes valid, and its token change."""
    server.leader_commit_index = server.store.applied_index + 1
    random_part = tokens.draw()
    change = TokenChange("root", tokens.digest(random_part), server.store.last_entry_time)
    return f"{random_part}.{server.leader_commit_index}", change


async def apply_one(server: FakeServer) -> None:
    await server.propose_one(Op.AUTH_ROLE_ADD, pb.AuthRoleAddRequest(name="x").SerializeToString(), "root")


async def test_lagging_member_waits_for_the_log_entry_of_a_token(peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    """A client can present a token before this member has applied its entry. Every kind of call must wait."""
    monkeypatch.setattr(guard, "AUTHORIZE_SECONDS", 0.01)  # or the wait for permissions would let the token arrive too
    server = peer.server
    token, change = early_token(server)
    metadata = (("token", token),)

    async def one_watch() -> Any:
        async def requests() -> AsyncIterator[pb.WatchRequest]:
            yield pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"k"))
            await asyncio.sleep(3600)

        stream = peer.watch.Watch(requests(), metadata=metadata)
        async for answer in stream:
            stream.cancel()
            return answer

    calls = [
        asyncio.ensure_future(call)
        for call in (
            peer.kv.Range(pb.RangeRequest(key=b"k"), metadata=metadata),
            peer.auth.UserList(pb.AuthUserListRequest(), metadata=metadata),
            one_watch(),
        )
    ]
    done, _ = await asyncio.wait(calls, timeout=0.2)
    assert not done
    server.auth.changed([change])
    await apply_one(server)
    _, users, watch = await asyncio.wait_for(asyncio.gather(*calls), 10)
    assert list(users.users) == ["ann", "root"]
    assert (watch.created, watch.canceled) == (True, False)


async def test_token_from_beyond_the_leaders_log_is_refused_without_waiting_for_its_index(
    peer: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(callers, "TOKEN_WAIT_SECONDS", 3600)
    call = peer.kv.Range(pb.RangeRequest(key=b"k"), metadata=(("token", f"nonsense.{2**60}"),), timeout=30)
    assert await refused(call) == errors.INVALID_AUTH_TOKEN


async def test_requests_time_out_at_a_member_that_stays_behind_their_token_and_only_a_few_may_wait(
    peer: Peer, monkeypatch: pytest.MonkeyPatch
) -> None:
    get = pb.RangeRequest(key=b"k")
    token, _ = early_token(peer.server)
    metadata = (("token", token),)
    monkeypatch.setattr(guard, "AUTHORIZE_SECONDS", 0.1)
    monkeypatch.setattr(callers, "TOKEN_WAIT_SECONDS", 0.1)
    assert await refused(peer.kv.Range(get, metadata=metadata)) == errors.INVALID_AUTH_TOKEN
    monkeypatch.setattr(callers, "TOKEN_WAIT_SECONDS", 3600)
    monkeypatch.setattr(callers, "WAITING_MAX", 3)
    first = [asyncio.ensure_future(peer.kv.Range(get, metadata=metadata)) for _ in range(3)]
    while peer.server.auth.callers._waiting_calls < 3:  # until the calls have arrived
        await asyncio.sleep(0.005)
    assert await refused(peer.kv.Range(get, metadata=metadata)) == errors.INVALID_AUTH_TOKEN
    for call in first:
        call.cancel()


class Held(Stream):
    """A fake stream that carries a token and has no client."""

    def __init__(self, token: str) -> None:
        self._token = token
        self.error: KvError | None = None

    metadata = property(lambda self: {"token": self._token})
    peer = "p"
    queued_bytes = 0

    def send(self, messages: list[bytes]) -> None: ...

    def close(self, error: KvError | None = None) -> None:
        self.error = error


async def test_stream_with_an_early_token_buffers_a_limited_number_of_messages(peer: Peer) -> None:
    token, _ = early_token(peer.server)
    opened: list[Any] = []
    heard: list[Any] = []

    class Handler:
        def __init__(self, stream: Stream) -> None:
            opened.append(stream)

        def received(self, messages: list[bytes]) -> None:
            heard.extend(messages)

        def drained(self) -> None:
            heard.append("drained")

        def half_closed(self) -> None:
            heard.append("half closed")

        def closed(self) -> None:
            heard.append("closed")

    stream = Held(token)
    flood = Held(token)
    gone = Held(token)
    handler = peer.server.auth.open(stream, Handler)
    flooded = peer.server.auth.open(flood, Handler)
    peer.server.auth.open(gone, Handler).closed()
    handler.received([b"1"])
    handler.received([b"2"])
    handler.half_closed()
    flooded.received([bytes(auth_module.HELD_BYTES_MAX)])
    flooded.closed()
    assert flood.error == errors.TOO_MANY_REQUESTS
    assert not opened
    await apply_one(peer.server)
    while not opened:  # a background task opens the stream
        await asyncio.sleep(0.001)
    assert opened == [stream]
    assert heard == [b"1", b"2", "half closed"]
    handler.received([b"3"])
    handler.drained()
    handler.closed()
    assert heard[3:] == [b"3", "drained", "closed"]


# -- clients cannot forge internal requests ----------------------------------------------------------


async def test_client_cannot_forge_a_lease_revocation_of_the_leader(peer: Peer) -> None:
    """With one more field, a client's LeaseRevokeRequest would look like the leader's, which needs no permission."""
    granted = await peer.lease.LeaseGrant(pb.LeaseGrantRequest(TTL=100), metadata=peer.metadata)
    await peer.kv.Put(pb.PutRequest(key=b"zz", lease=granted.ID), metadata=peer.metadata)
    forged = pb.LeaseRevokeRequest.FromString(
        pb.LeaseRevokeRequest(ID=granted.ID).SerializeToString() + b"\x10" + bytes([peer.server.raft_term])
    )
    ann = (("token", await peer.log_in("ann")),)
    assert await refused(peer.lease.LeaseRevoke(forged, metadata=ann)) == errors.PERMISSION_DENIED
    assert peer.server.store.get_latest(b"zz") is not None


async def test_permissions_are_checked_for_every_keep_alive(peer: Peer) -> None:
    granted = await peer.lease.LeaseGrant(pb.LeaseGrantRequest(TTL=100), metadata=peer.metadata)
    ann = (("token", await peer.log_in("ann")),)
    wanted: asyncio.Queue[int] = asyncio.Queue()

    async def requests() -> AsyncIterator[pb.LeaseKeepAliveRequest]:
        while True:
            yield pb.LeaseKeepAliveRequest(ID=await wanted.get())

    stream = peer.lease.LeaseKeepAlive(requests(), metadata=ann)
    wanted.put_nowait(granted.ID)
    assert (await anext(aiter(stream))).TTL == 100
    await peer.kv.Put(pb.PutRequest(key=b"zz", lease=granted.ID), metadata=peer.metadata)
    wanted.put_nowait(granted.ID)
    assert await refused(anext(aiter(stream))) == errors.PERMISSION_DENIED


async def test_keep_alive_needs_no_memory_for_responses(peer: Peer) -> None:
    await peer.lease.LeaseGrant(pb.LeaseGrantRequest(ID=1, TTL=100), metadata=peer.metadata)
    await peer.kv.Put(pb.PutRequest(key=b"k" * 40_000, lease=1), metadata=peer.metadata)  # as much as 300 short keys
    ann = (("token", await peer.log_in("ann")),)
    budget = peer.server.store.responses
    budget.used += budget.limit  # the lists of other clients have taken it all
    assert (await peer.lease.LeaseKeepAlive([pb.LeaseKeepAliveRequest(ID=1)], metadata=ann).read()).TTL == 100


# -- secrets stay out of logs (S-75) -----------------------------------------------------------------


async def test_no_secret_is_in_a_log_line_or_a_repr(
    peer: Peer, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    """The test logs at debug level, and makes both calls that succeed and calls that fail."""
    caplog.set_level(logging.DEBUG)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.DEBUG))
    seen: list[str] = []
    ann = await peer.log_in("ann")
    await peer.kv.Put(pb.PutRequest(key=b"k", value=SECRETS[1].encode()), metadata=(("token", ann),))
    await refused(peer.log_in("ann", SECRETS[2]))
    await refused(peer.kv.Range(pb.RangeRequest(key=b"k"), metadata=(("token", "canary-token.1"),)))
    password = pb.AuthUserChangePasswordRequest(name="ann", password=SECRETS[2])
    await peer.auth.UserChangePassword(password, metadata=peer.metadata)
    server = peer.server
    hashes = [user.password.decode() for user in server.store.auth.users.values()]
    for thing in (
        *(server.store.auth, server.auth, server.auth.passwords, server.auth._simple_tokens, server.store),
        *server.proposed,
        *(Identity("ann", 1), AuthSettings()),
    ):
        seen.append(repr(thing))
    # Raft log entries must not contain secrets either, because they are sent between members and stay on disk.
    in_log = b"".join(proposal.raw for proposal in server.proposed)
    text = "\n".join([*seen, caplog.text, *capsys.readouterr()])
    for secret in (SECRETS[0], SECRETS[2], "canary-token", ann, ann.partition(".")[0], peer.token, *hashes):
        assert secret not in text, secret
        if secret not in hashes:
            assert secret.encode() not in in_log, secret
    assert SECRETS[1] not in text
