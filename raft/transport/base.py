"""The Transport interface, which carries messages between nodes.

A transport may lose, delay, reorder or duplicate messages, but never blocks. Snapshots use a separate connection, so
that messages do not queue behind them (raft/snapshot.py).
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import Final, final

from raft.messages import Message
from raft.snapshot import PIECE_BYTES, SnapshotHeader, SnapshotReader, SnapshotReceiver
from raft.transport.snapshot_codec import PIECE_BYTES_MAX
from raft.types import NodeId

Receive = Callable[[list[Message]], None]
Respond = Callable[[bytes], Awaitable[bytes]]

# The bounds on the speed of a snapshot transfer, in bytes per second. A transfer takes at most a quarter of the event
# loop's time.
SPEED_MIN: Final = 8 << 20
SPEED_MAX: Final = 32 << 20
LATE_SECONDS: Final = 0.005
# A transfer that falls behind may catch up by at most this many seconds, so it averages SPEED_MIN on a busy loop.
BEHIND_SECONDS: Final = 0.25
# The speed is multiplied by this factor after each piece sent on time, and halved after a late one. It levels off when
# one piece in 70 is late. Clients see those delays in their 99th percentile latency.
FASTER: Final = 1.01


class Transport(ABC):
    """The network of one node. tests/raft/test_transport.py tests all implementations."""

    # The node sets these before `start`.
    on_unreachable: Callable[[NodeId], None] | None = None  # called if a peer's stream closes and a new one is refused
    snapshot_bytes_per_second: int = 0  # the limit for each outgoing snapshot; 0 means SPEED_MAX

    @abstractmethod
    async def start(self, receive: Receive, receive_snapshot: SnapshotReceiver | None = None) -> None:
        """Begin to listen and to connect. `receive` is called on the loop with the messages that have arrived.

        Without `receive_snapshot`, incoming snapshots are refused.
        """

    @abstractmethod
    def send(self, messages: list[Message]) -> bool | None:
        """Queue each message for the peer in its `to`. It is dropped when the queue of that peer is full.

        May return True if none of them still needs the event loop. The node then does not yield before its fsync.
        """

    @abstractmethod
    async def send_snapshot(self, to: NodeId, header: SnapshotHeader, reader: SnapshotReader) -> None:
        """Send a snapshot and wait until `to` has installed it. An interrupted earlier attempt is resumed.

        Raises SnapshotFailed, or whatever `reader` raises. It may be cancelled.
        """

    @abstractmethod
    def set_peers(self, peers: dict[NodeId, list[str]]) -> None:
        """Set the URLs of the other members."""

    @abstractmethod
    def connected(self) -> frozenset[NodeId]:
        """Return the peers to which a stream is open."""

    @abstractmethod
    async def stop(self) -> None: ...


class Network(ABC):
    """Connects the members of raft/member, which address each other as "host:port"."""

    @abstractmethod
    def transport(self, cluster_id: int, node_id: NodeId, address: str, respond: Respond) -> Transport:
        """Return a transport that listens at `address`, serves `call` with `respond`, and names peers by address."""

    @abstractmethod
    async def call(self, address: str, request: bytes) -> bytes:
        """Return the response of the member at `address`. Raises ConnectionError, and has no timeout."""

    @abstractmethod
    async def close(self) -> None: ...


@final
class Pace:
    """Rate-limits a snapshot transfer, and backs off in favour of other work.

    If a piece's timer fires late, the event loop is busy and clients are delayed too. The transfer then halves its
    speed, and speeds up again with each piece that is on time.
    """

    def __init__(self, bytes_per_second: int = 0) -> None:
        """A limit of 0 means SPEED_MAX."""
        self._most = bytes_per_second or SPEED_MAX
        # Each piece has a fixed cost, so a raised limit is reached with larger pieces instead of more of them.
        scale = min(max(self._most // SPEED_MAX, 1), PIECE_BYTES_MAX // PIECE_BYTES)
        self.piece_bytes = scale * PIECE_BYTES
        self._least = min(self._most, scale * SPEED_MIN)
        self._speed: float = self._least
        self._due = 0.0  # when the next piece may leave, on the loop's clock
        self._slowed = 0.0  # the time at which the loop was last late

    async def spend(self, size: int) -> None:
        clock = asyncio.get_running_loop().time
        asked = clock()
        self._due = max(self._due, asked - BEHIND_SECONDS) + size / self._speed
        due = max(self._due, asked)
        await asyncio.sleep(due - asked)
        now = clock()
        if now - due <= LATE_SECONDS:
            self._speed = min(self._speed * FASTER, self._most)
        elif asked >= self._slowed:  # halve the speed once per stall, however many pieces were waiting
            self._slowed = now
            self._speed = max(self._speed / 2, self._least)


def by_peer(messages: list[Message]) -> dict[NodeId, list[Message]]:
    """Group messages by recipient, keeping their order."""
    frames: dict[NodeId, list[Message]] = {}
    for message in messages:
        frames.setdefault(message.to, []).append(message)
    return frames
