"""The failure detector, which runs the gossip protocol (kvstore/gossip) over the peer RPCs.

Each message is an RPC whose response carries the peer's immediate replies. So gossip needs no port of its own, and a
process that is rejected as a peer cannot gossip either.
"""

import asyncio
from typing import Final, final

import structlog
from google.protobuf.message import DecodeError

from kvstore.errors import MALFORMED, KvError
from kvstore.gossip.gossip import Gossip
from kvstore.gossip.messages import Kind, Message, State, Update
from kvstore.pb.peer_pb2 import GossipMessage, GossipMessages
from kvstore.rpc.wire.session import TIMER_SLACK_SECONDS
from kvstore.store.background import Background
from kvstore.store.membership.leader_calls import GOSSIP, LeaderCalls
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from raft.core.ports import Rng

log = structlog.get_logger(__name__)

TICK_SECONDS: Final = 0.1
RESPONSE_SECONDS: Final = 1.0
INCARNATIONS: Final = 1 << 32  # gossip incarnation numbers reserved for each process start


@final
class FailureDetector:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers, boot: int, rng: Rng) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        # In gossip, a report with a higher incarnation number overrides older reports about the same member. So each
        # start of the process uses numbers above those of all earlier starts.
        self._gossip = Gossip(replica.member_id, boot * INCARNATIONS, rng.below, replica.now())
        self._gossip.on_change = self._changed
        self._sending = Background()
        self._ticked_at = replica.now()
        self._tick_due = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        calls.methods[GOSSIP] = self.answer

    def is_reached(self, member: int) -> bool:
        """Whether this member or any other reaches `member`."""
        if self._peers.is_connected(member):
            return True
        record = self._gossip.records.get(member)
        if record is None or record.incarnation == 0:  # no member has ever heard from it
            return False
        return record.state is not State.DEAD

    async def run(self) -> None:
        try:
            while True:
                self._set_timer()
                await self._tick_due.wait()
                self._tick_due.clear()
                self._ticked_at = self._replica.now()
                self._follow_members()
                self._send(self._gossip.tick(self._ticked_at))
        finally:
            await self._sending.stop()

    def _set_timer(self) -> None:
        """Schedule the next tick. Call this whenever the protocol's state has changed."""
        if self._timer is not None:
            self._timer.cancel()
        now = self._replica.now()
        due_at = max(self._ticked_at + TICK_SECONDS, self._gossip.quiet_until(self._ticked_at) + TIMER_SLACK_SECONDS)
        self._timer = asyncio.get_running_loop().call_later(due_at - now, self._tick_due.set)

    def _follow_members(self) -> None:
        """Gossip with all other members that have ever started."""
        members = {member.id for member in self._peers.table() if member.name}
        members.discard(self._replica.member_id)
        if members != self._gossip.records.keys():
            self._gossip.set_members(members)

    def _send(self, messages: list[Message]) -> None:
        for message in messages:
            self._sending.start(self._deliver(message))

    async def _deliver(self, message: Message) -> None:
        try:
            answer = await self._calls.ask(message.to, GOSSIP, _encode([message]), RESPONSE_SECONDS)
            self._receive(answer)
        except KvError:
            pass  # the protocol's own timeouts deal with a lost message
        except DecodeError as error:
            log.warning("dropped a malformed gossip message", peer=self._peers.name_of(message.to), reason=str(error))

    async def answer(self, request: bytes) -> bytes:
        """Serve the RPC Gossip."""
        try:
            return _encode(self._receive(request))
        except DecodeError:
            raise MALFORMED.fresh() from None

    def _receive(self, data: bytes) -> list[Message]:
        """Process received messages. Return the replies to their sender, and send any messages for other members.

        Raises DecodeError.
        """
        self._follow_members()
        replies = []
        for message in _decode(data):
            for outgoing in self._gossip.receive(self._replica.now(), message):
                if outgoing.to == message.sender:
                    replies.append(outgoing)
                else:
                    self._send([outgoing])
        self._set_timer()
        return replies

    def _changed(self, member: int, before: State, state: State) -> None:
        if state is State.DEAD:
            log.info("peer is unreachable from all members", peer=self._peers.name_of(member))
        elif before is State.DEAD:
            log.info("peer is reachable again", peer=self._peers.name_of(member))


def _encode(messages: list[Message]) -> bytes:
    batch = GossipMessages()
    for message in messages:
        fields = message._asdict()
        fields["updates"] = [update._asdict() for update in message.updates]
        batch.messages.append(GossipMessage(**fields))
    return batch.SerializeToString()


def _decode(data: bytes) -> list[Message]:
    """Decode gossip messages. Raises DecodeError."""
    try:
        return [_from_proto(message) for message in GossipMessages.FromString(data).messages]
    except ValueError as error:
        raise DecodeError(str(error)) from None


def _from_proto(message: GossipMessage) -> Message:
    updates = [Update(update.member, State(update.state), update.incarnation, update.by) for update in message.updates]
    return Message(
        to=message.to,
        sender=message.sender,
        incarnation=message.incarnation,
        kind=Kind(message.kind),
        number=message.number,
        about=message.about,
        updates=tuple(updates),
    )
