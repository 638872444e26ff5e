"""The queue of proposals, from which the node takes one batch at a time: group commit without a timer.

Proposals accumulate during an fsync, and the node takes them all when it is done. Batches therefore grow with the load,
and a single proposal does not wait for others.
"""

import logging
from abc import ABC, abstractmethod
from collections import deque

from raft.errors import RaftError
from raft.types import NodeId

logger = logging.getLogger("raft.proposals")


class ProposalSource(ABC):
    """Supplies a node's proposals. It is called on the node's loop. Call `Node.wake()` after adding a proposal."""

    @abstractmethod
    def take(self, bytes_max: int, leading: bool) -> list[bytes]:
        """Remove and return the next batch, which the leader appends or a follower forwards once.

        The batch has at most `bytes_max` bytes, except that a single larger item is returned alone. It may be empty.
        """

    @property
    def has_more(self) -> bool:
        """Whether another `take` may return something."""
        return True

    @abstractmethod
    def receive(self, sender: NodeId, data: list[bytes]) -> None:
        """Accept proposals that a follower has forwarded to this leader. They have not been validated."""

    @abstractmethod
    def returned(self, data: list[bytes], error: RaftError) -> None:
        """Take back the batch from the last `take`, because the node could neither append nor forward it."""


class ProposalQueue(ProposalSource):
    """A FIFO queue, bounded in bytes. It does not report whether a proposal was committed; the state machine does."""

    def __init__(self, bytes_max: int = 16 * 1024 * 1024) -> None:
        self._bytes_max = bytes_max
        self._items: deque[bytes] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._items)

    @property
    def has_more(self) -> bool:
        return bool(self._items)

    def put(self, data: bytes) -> bool:
        """Queue one proposal. Return False if the queue is full."""
        if self._bytes >= self._bytes_max:
            return False
        self._items.append(data)
        self._bytes += len(data)
        return True

    def take(self, bytes_max: int, leading: bool) -> list[bytes]:
        taken: list[bytes] = []
        size = 0
        while self._items and (not taken or size + len(self._items[0]) <= bytes_max):
            data = self._items.popleft()
            size += len(data)
            taken.append(data)
        self._bytes -= size
        return taken

    def receive(self, sender: NodeId, data: list[bytes]) -> None:
        for item in data:
            if not self.put(item):
                logger.warning("dropped proposals forwarded by %x: the queue is full", sender)
                return

    def returned(self, data: list[bytes], error: RaftError) -> None:
        # None of these proposals was appended, so proposing them again cannot apply them twice.
        self._items.extendleft(reversed(data))
        self._bytes += sum(map(len, data))
