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

SPEED_MAX: Final = 32 << 20  # the default limit of a snapshot transfer, in bytes per second
BEHIND_SECONDS: Final = 0.25  # a transfer that falls behind its limit may make up for this much time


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
    """Rate-limits a snapshot transfer."""

    def __init__(self, bytes_per_second: int = 0) -> None:
        """A limit of 0 means SPEED_MAX."""
        self._speed = bytes_per_second or SPEED_MAX
        # Each piece has a fixed cost, so a raised limit is reached with larger pieces instead of more of them.
        scale = min(max(self._speed // SPEED_MAX, 1), PIECE_BYTES_MAX // PIECE_BYTES)
        self.piece_bytes = scale * PIECE_BYTES
        self._due = 0.0  # when the next piece may leave, on the loop's clock

    async def spend(self, size: int) -> None:
        now = asyncio.get_running_loop().time()
        self._due = max(self._due, now - BEHIND_SECONDS) + size / self._speed
        await asyncio.sleep(max(self._due - now, 0))


def by_peer(messages: list[Message]) -> dict[NodeId, list[Message]]:
    """Group messages by recipient, keeping their order."""
    frames: dict[NodeId, list[Message]] = {}
    for message in messages:
        frames.setdefault(message.to, []).append(message)
    return frames
