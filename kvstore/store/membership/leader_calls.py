"""The RPCs between members other than Raft messages: the service kvstore.v1.Leader on the peer port.

Despite the service's name, every member serves most of them. But some things only the leader knows or may do, such as
the remaining TTL of a lease or a membership change. A follower forwards such a request and relays the response.

    LeaderCalls.call     calls whichever member leads
    LeaderCalls.ask      calls one member, by its id; `query` also decodes the response
    ask_peer             calls a URL, for a process that is not a member yet; `ask_members` does so for MEMBERS
    LeaderCalls.answer   serves any of these calls, with the handler in `methods`

Requests and responses are bytes here; the component that registers a handler knows its messages. A KvError that the
leader raises reaches the follower's client with the same code and text.

A member that is not the leader refuses before it does anything, so `call` may retry once if another leader is known by
then. If a response is lost, the call is not retried, and the caller gets an error that means "outcome unknown".
"""

import asyncio
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeAlias, final

from google.protobuf.message import DecodeError, Message

from kvstore.audit_log.describe import Description
from kvstore.audit_log.record import address_of, recording
from kvstore.errors import (
    MALFORMED,
    NO_LEADER,
    NOT_LEADER,
    TIMEOUT,
    TIMEOUT_CONNECTION_LOST,
    Code,
    KvError,
    unimplemented,
)
from kvstore.pb.peer_pb2 import JoinRequest
from kvstore.rpc import peer_calls
from kvstore.store.replica import Replica
from raft.errors import Stopped
from raft.transport.grpc import CHANNEL_OPTIONS, METADATA_KEYS, GrpcTransport, PeerIdentity

Method: TypeAlias = Callable[[bytes], Awaitable[bytes]]  # the handler of an RPC; it may raise KvError
ChannelFactory: TypeAlias = Callable[[str, list[tuple[str, Any]]], Any]  # takes a peer's URL and gRPC options

Ask: TypeAlias = Callable[[int, str, bytes, float], Awaitable[bytes]]  # the signature of LeaderCalls.ask

SERVICE: Final = "kvstore.v1.Leader"
CHANGE_MEMBERS: Final = "ChangeMembers"
PREPARE_STOP: Final = "PrepareStop"
KEEP_ALIVE_LEASES: Final = "KeepAliveLeases"
TIME_TO_LIVE: Final = "TimeToLive"
ADVANCE_TIME: Final = "AdvanceTime"
MEMBERS: Final = "Members"
HASH_KV: Final = "HashKV"
HASH_TASKS: Final = "HashTasks"
HASH_RANGES: Final = "HashRanges"
CONFIRM_COPY: Final = "ConfirmCopy"
OPEN_STATE: Final = "OpenState"
READ_STATE: Final = "ReadState"
REPAIR: Final = "Repair"
CATCH_UP: Final = "CatchUp"
JOIN: Final = "Join"
LOOK: Final = "Look"  # a member's status, for `kvctl peers`
GOSSIP: Final = "Gossip"
CLOCK: Final = "Clock"
ERASED: Final = "Erased"  # a member's progress in erasing history
TOP: Final = "Top"  # a member's load, for `kvctl top`
# Every member serves these RPCs. Only the leader serves the others.
ANSWERED_BY_ALL: Final = (
    MEMBERS,
    HASH_KV,
    HASH_TASKS,
    HASH_RANGES,
    CONFIRM_COPY,
    JOIN,
    LOOK,
    GOSSIP,
    CLOCK,
    ERASED,
    TOP,
    OPEN_STATE,
    READ_STATE,
    REPAIR,
    CATCH_UP,
)
METHODS: Final = (CHANGE_MEMBERS, PREPARE_STOP, KEEP_ALIVE_LEASES, TIME_TO_LIVE, ADVANCE_TIME, *ANSWERED_BY_ALL)
FOR_JOINING_MEMBERS: Final = (MEMBERS, JOIN)  # the RPCs that are accepted without a cluster id and member id
FORMAT: Final = 1  # the version of this service's protocol


class LeaderCalls(ABC):
    """Sends and serves a member's peer RPCs. A subclass implements `ask`, which must reach the peer's `answer`."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.methods: dict[str, Method] = {}  # the handlers of this member, by RPC name

    async def call(self, method: str, request: bytes, timeout: float) -> bytes:
        """Call the leader, which may be this member itself, and return its response.

        Raises KvError: NO_LEADER, a timeout (the outcome is unknown), or the leader's error.
        """
        replica = self._replica
        leader = replica.leader_id
        try:
            async with asyncio.timeout(timeout):
                try:
                    return await self._call_leader(leader, method, request, timeout)
                except KvError as error:
                    if error != NOT_LEADER or replica.leader_id == leader:
                        raise
                    return await self._call_leader(replica.leader_id, method, request, timeout)
        except TimeoutError:
            raise TIMEOUT.fresh() from None

    async def _call_leader(self, leader: int, method: str, request: bytes, timeout: float) -> bytes:
        if not leader:
            raise NO_LEADER.fresh()
        if leader == self._replica.member_id:
            return await self.answer(method, request)
        return await self.ask(leader, method, request, timeout)

    async def answer(self, method: str, request: bytes) -> bytes:
        """Serve a call from the network. Raises KvError."""
        handler = self.methods.get(method)
        if handler is None:
            raise unimplemented(f"{SERVICE}/{method}")
        if method not in ANSWERED_BY_ALL and not self._replica.leads:
            raise NOT_LEADER.fresh()
        try:
            return await handler(request)
        except Stopped:  # the peer port opens before the node runs
            raise TIMEOUT_CONNECTION_LOST.fresh() from None

    @abstractmethod
    async def ask(self, member: int, method: str, request: bytes, timeout: float) -> bytes:
        """Call a member over the network. Raises KvError: TIMEOUT or TIMEOUT_CONNECTION_LOST if no response came."""

    @abstractmethod
    async def close(self) -> None:
        """Release the connections. No call may follow."""


@final
class MemberChannels:
    """The gRPC channels over which this member calls the others.

    A channel is opened when it is needed, to the URL that `url_of` names. A later call closes it once the member is
    removed or has another URL.
    """

    def __init__(
        self, identity: PeerIdentity, channel_factory: ChannelFactory, url_of: Callable[[int], str | None]
    ) -> None:
        self._identity = identity
        self._channel_factory = channel_factory
        self._url_of = url_of
        self._channels: dict[tuple[int, str], Any] = {}  # by member and URL
        self._in_flight: Counter[tuple[int, str]] = Counter()  # the number of calls on each channel

    async def ask(self, member: int, method: str, request: bytes, timeout: float) -> bytes:
        """Implements LeaderCalls.ask."""
        own = self._identity
        sender = own.node_id
        receiver = member
        identity = (FORMAT, own.cluster_id, sender, receiver, own.instance)  # in the order of METADATA_KEYS
        metadata = [(key, f"{value:x}") for key, value in zip(METADATA_KEYS, identity, strict=True)]

        await self._close_outdated()
        url = self._url_of(member)
        if url is None:
            raise TIMEOUT_CONNECTION_LOST.fresh()
        route = (member, url)
        if route not in self._channels:
            self._channels[route] = self._channel_factory(url, CHANNEL_OPTIONS)

        self._in_flight[route] += 1
        try:
            return await peer_calls.call(self._channels[route], f"/{SERVICE}/{method}", request, timeout, metadata)
        finally:
            self._in_flight[route] -= 1

    async def _close_outdated(self) -> None:
        """Close the channels to removed members and to former URLs, once they have no call in flight.

        A removed leader still responds to the request that removed it, so its channel must stay open until then.
        """
        idle = [route for route in self._channels if not self._in_flight[route]]
        outdated = [(member, url) for member, url in idle if url != self._url_of(member)]
        channels = [self._channels.pop(route) for route in outdated]
        for channel in channels:
            await channel.close()

    async def close(self) -> None:
        channels = list(self._channels.values())
        self._channels = {}
        for channel in channels:
            await channel.close()


@final
class GrpcLeaderCalls(LeaderCalls):
    """Carries the peer RPCs over gRPC."""

    def __init__(
        self,
        replica: Replica,
        transport: GrpcTransport,
        urls_of: Callable[[int], list[str]],
    ) -> None:
        """The calls use the port, the channel factory and the choice of URLs of `transport`."""
        super().__init__(replica)
        self._transport = transport
        self._identity = transport.identity
        self._urls_of = urls_of
        self._channels = MemberChannels(transport.identity, transport.channel_factory, self._url_of)

    def _url_of(self, member: int) -> str | None:
        urls = self._urls_of(member)
        if not urls:
            return None
        return self._transport.url_of(member) or urls[0]  # the transport has no links before its start

    async def ask(self, member: int, method: str, request: bytes, timeout: float) -> bytes:
        return await self._channels.ask(member, method, request, timeout)

    def register(self, server: Any) -> None:
        """Serve these calls on the peers' port, as one of GrpcTransport's `services`."""
        peer_calls.serve(server, SERVICE, METHODS, self._check_sender_and_answer)

    async def _check_sender_and_answer(self, method: str, request: bytes, metadata: peer_calls.Metadata) -> bytes:
        reason = self._refusal(method, metadata)
        if reason is not None:
            # The sender may relay this to its client, which must then try another member instead of giving up.
            raise KvError(Code.UNAVAILABLE, f"etcdserver: {reason}")
        if method != JOIN:
            return await self.answer(method, request)

        # A join changes the membership, so it is recorded in the audit log.
        address = address_of(str(metadata.get(peer_calls.PEER, "")))
        fields = Description(JoinRequest, request, "admin").fields
        with recording(f"{SERVICE}/{JOIN}", address=address, request=fields):
            return await self.answer(method, request)

    def _refusal(self, method: str, metadata: peer_calls.Metadata) -> str | None:
        """Return why the sender of a call is rejected, or None if it is accepted."""
        if method in FOR_JOINING_MEMBERS:
            return None
        try:
            version, cluster_id, sender, receiver, instance = [int(metadata[key], 16) for key in METADATA_KEYS]
        except KeyError, ValueError:
            return "the request does not identify the member that sent it"
        if version != FORMAT:
            return f"this member speaks format {FORMAT} of {SERVICE}, not {version}"
        if (cluster_id, receiver) != (self._identity.cluster_id, self._identity.node_id):
            return f"this is member {self._identity.node_id:x} of cluster {self._identity.cluster_id:x}"
        return self._transport.check_peer(PeerIdentity(cluster_id, sender, instance))

    async def close(self) -> None:
        await self._channels.close()


def parse_request[M: Message](kind: type[M], request: bytes) -> M:
    """Decode another member's request. Raises KvError: MALFORMED."""
    try:
        return kind.FromString(request)
    except DecodeError:
        raise MALFORMED.fresh() from None


async def query[M: Message](
    ask: Ask, member: int, method: str, request: bytes, timeout: float, kind: type[M]
) -> M | KvError:
    """Call a member and return its decoded response. Errors are returned, not raised: MALFORMED if decoding fails."""
    try:
        return kind.FromString(await ask(member, method, request, timeout))
    except DecodeError:
        return MALFORMED
    except KvError as error:
        return error


async def ask_members(url: str, timeout: float, channel_factory: ChannelFactory) -> bytes:
    """Request the encoded MemberView of the member at a peer URL. Raises KvError."""
    return await ask_peer(url, MEMBERS, b"", timeout, channel_factory)


async def ask_peer(url: str, method: str, request: bytes, timeout: float, channel_factory: ChannelFactory) -> bytes:
    """Call the process at a peer URL without identifying this member. Raises KvError."""
    channel = channel_factory(url, CHANNEL_OPTIONS)
    try:
        return await peer_calls.call(channel, f"/{SERVICE}/{method}", request, timeout, metadata=[])
    finally:
        await channel.close()
