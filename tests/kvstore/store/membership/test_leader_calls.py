"""Tests calls between members: errors arrive unchanged, a call is retried once, and non-members are refused."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import grpc.aio
import pytest

from kvstore.errors import LEASE_NOT_FOUND, NO_LEADER, NOT_LEADER, TIMEOUT, TIMEOUT_CONNECTION_LOST, Code, KvError
from kvstore.pb import peer_pb2
from kvstore.rpc import make_peer_channel
from kvstore.rpc.server.base import UNEXPECTED
from kvstore.store.joining import static_join
from kvstore.store.membership.leader_calls import (
    HASH_TASKS,
    MEMBERS,
    METHODS,
    TIME_TO_LIVE,
    GrpcLeaderCalls,
    Method,
    ask_members,
)
from kvstore.store.state.cluster.members import MemberRecord
from raft.transport.grpc import GrpcTransport, PeerIdentity
from tests.support.ports import free_ports

CLUSTER = 0xC1


class Host:
    """A fake replica with only the attributes that leader calls use, and the methods that it serves."""

    def __init__(self, member_id: int) -> None:
        self.member_id = member_id
        self.leader_id = 0
        self.answered: list[bytes] = []
        self.refuses = ""
        self.methods: dict[str, Method] = {TIME_TO_LIVE: self._echo, MEMBERS: self._members}

    @property
    def leads(self) -> bool:
        return self.leader_id == self.member_id

    async def _echo(self, request: bytes) -> bytes:
        self.answered.append(request)
        if request == b"bad":
            raise LEASE_NOT_FOUND.fresh()
        if request == b"bug":
            raise ZeroDivisionError
        if request == b"slow":
            await asyncio.sleep(60)
        return b"%d:%b" % (self.member_id, request)

    async def _members(self, request: bytes) -> bytes:
        return b"members of %d" % self.member_id


class Peers:
    """Three members that can call each other."""

    def __init__(self) -> None:
        self.hosts = {one: Host(one) for one in (1, 2, 3)}
        self.urls: dict[int, list[str]] = {4: ["http://127.0.0.1:1"]}
        self.calls = {one: self._calls(one, CLUSTER) for one in self.hosts}
        self._servers: list[grpc.aio.Server] = []

    def _calls(self, one: int, cluster: int) -> GrpcLeaderCalls:
        host = self.hosts[one]
        transport = GrpcTransport(
            PeerIdentity(cluster, one, 100 + one),
            [],
            channel_factory=make_peer_channel,
            check_peer=lambda _: host.refuses or None,
        )
        calls = GrpcLeaderCalls(host, transport, lambda to: self.urls.get(to, []))  # type: ignore[arg-type]
        calls.methods |= host.methods
        return calls

    def lead(self, leader: int, *members: int) -> None:
        for one in members or self.hosts:
            self.hosts[one].leader_id = leader

    async def start(self) -> None:
        for one, calls in self.calls.items():
            server = grpc.aio.server()
            calls.register(server)
            self.urls[one] = [f"http://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"]
            await server.start()
            self._servers.append(server)

    async def stop(self) -> None:
        for calls in self.calls.values():
            await calls.close()
        for server in self._servers:
            await server.stop(None)

    def stranger(self, cluster: int) -> GrpcLeaderCalls:
        return self._calls(1, cluster)


@pytest.fixture
async def peers() -> AsyncIterator[Peers]:
    peers = Peers()
    await peers.start()
    yield peers
    await peers.stop()


async def refused(call: Awaitable[bytes]) -> KvError:
    with pytest.raises(KvError) as caught:
        await call
    return caught.value


async def test_responses_and_errors_of_the_leader_reach_the_caller_unchanged(peers: Peers) -> None:
    assert await refused(peers.calls[1].call(TIME_TO_LIVE, b"x", 5)) == NO_LEADER
    peers.lead(2)
    assert await peers.calls[1].call(TIME_TO_LIVE, b"x", 5) == b"2:x"
    # The leader serves its own call without the network
    assert await peers.calls[2].call(TIME_TO_LIVE, b"y", 5) == b"2:y"
    assert await refused(peers.calls[1].call(TIME_TO_LIVE, b"bad", 5)) == LEASE_NOT_FOUND
    assert (await refused(peers.calls[1].call("KeepAliveLeases", b"", 5))).code is Code.UNIMPLEMENTED
    assert await refused(peers.calls[1].call(TIME_TO_LIVE, b"bug", 5)) == UNEXPECTED


async def test_channel_to_a_removed_member_is_closed_after_its_last_response(peers: Peers) -> None:
    """An open channel would stay connected to any new member that takes over the address."""
    calls = peers.calls[1]
    is_asked = asyncio.Event()
    may_answer = asyncio.Event()

    async def late(request: bytes) -> bytes:
        is_asked.set()
        await may_answer.wait()
        return b"late"

    peers.calls[2].methods[MEMBERS] = late
    asking = asyncio.create_task(calls.ask(2, MEMBERS, b"", 30))
    await is_asked.wait()
    del peers.urls[2]
    await calls.ask(3, MEMBERS, b"", 30)
    may_answer.set()
    assert await asking == b"late"
    await calls.ask(3, MEMBERS, b"", 30)
    assert [member for member, _ in calls._channels._channels] == [3]


async def test_calls_follow_the_transport_to_another_url(peers: Peers, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = peers.calls[1]
    [working] = peers.urls[2]
    peers.urls[2] = [f"http://127.0.0.1:{free_ports(1)[0]}", working]
    assert await refused(calls.ask(2, MEMBERS, b"", 30)) == TIMEOUT_CONNECTION_LOST
    monkeypatch.setattr(calls._transport, "url_of", {2: working}.get)
    assert await calls.ask(2, MEMBERS, b"", 30) == b"members of 2"
    assert list(calls._channels._channels) == [(2, working)]


async def test_process_without_a_transport_takes_the_url_of_the_right_member(monkeypatch: pytest.MonkeyPatch) -> None:
    views = {"taken over": peer_pb2.MemberView(member=9), "working": peer_pb2.MemberView(member=2)}

    async def view_at(url: str, channel_factory: object) -> peer_pb2.MemberView | None:
        return views.get(url)

    monkeypatch.setattr(static_join, "_query_view", view_at)
    members = [MemberRecord(id=2, peer_urls=("silent", *views)), MemberRecord(id=3, peer_urls=("down",))]
    assert await static_join.reachable_urls(members, make_peer_channel) == {2: "working"}


async def test_call_is_retried_once_if_a_new_leader_is_known(peers: Peers) -> None:
    peers.lead(2, 1)
    peers.lead(3, 2, 3)
    assert await refused(peers.calls[1].call(TIME_TO_LIVE, b"x", 5)) == NOT_LEADER
    answer = peers.calls[2].answer
    learn: Callable[[], None] = lambda: peers.lead(3)  # noqa: E731

    async def learning(method: str, request: bytes) -> bytes:
        learn()  # the caller learns of the election while its call is in flight
        return await answer(method, request)

    peers.lead(2, 1)
    peers.calls[2].answer = learning  # type: ignore[method-assign]
    assert await peers.calls[1].call(TIME_TO_LIVE, b"x", 5) == b"3:x"
    assert peers.hosts[2].answered == []


async def test_call_without_a_response_fails_with_a_timeout_error(peers: Peers) -> None:
    peers.lead(2)
    assert await refused(peers.calls[1].call(TIME_TO_LIVE, b"slow", 0.2)) == TIMEOUT
    peers.lead(4, 1)
    assert await refused(peers.calls[1].call(TIME_TO_LIVE, b"x", 5)) == TIMEOUT_CONNECTION_LOST
    peers.lead(5, 1)  # the address of member 5 is unknown
    assert await refused(peers.calls[1].call(TIME_TO_LIVE, b"x", 5)) == TIMEOUT_CONNECTION_LOST


async def test_non_members_are_refused_except_when_listing_members(peers: Peers) -> None:
    peers.lead(2)
    stranger = peers.stranger(0xBAD)
    error = await refused(stranger.ask(2, TIME_TO_LIVE, b"x", 5))
    assert (error.code, error.message) == (Code.UNAVAILABLE, "etcdserver: this is member 2 of cluster c1")
    peers.hosts[2].refuses = "it was removed"
    assert "it was removed" in (await refused(peers.calls[1].ask(2, TIME_TO_LIVE, b"x", 5))).message
    assert peers.hosts[2].answered == []
    assert await ask_members(peers.urls[3][0], 5, make_peer_channel) == b"members of 3"
    await stranger.close()


def test_proto_file_declares_every_method_with_protobuf_messages() -> None:
    assert set(peer_pb2.DESCRIPTOR.services_by_name["Leader"].methods_by_name) == set(METHODS) - {HASH_TASKS}
