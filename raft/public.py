"""Node and RawNode as `raft` exports them.

This module is never compiled, so instances take attributes and weak references in both builds, and their arguments are
converted (values.py). The library and kvstore use the base classes, which are faster when they are compiled.
"""

from collections.abc import Iterable

from raft import node
from raft.core import raw_node
from raft.types import NO_NODE, Index, NodeId
from raft.values import Bytes, as_bytes, as_int


class Node(node.Node):
    """A member of a Raft cluster. It may be created outside the event loop, but must be used on a single loop."""

    def propose(self, data: Bytes) -> None:
        super().propose(as_bytes(data))

    async def wait_applied(self, index: Index) -> None:
        await super().wait_applied(as_int(index))

    async def transfer_leadership(self, to: NodeId | None = NO_NODE) -> bool:
        return await super().transfer_leadership(as_int(to or NO_NODE))

    async def compact(self, index: Index) -> None:
        await super().compact(as_int(index))


class RawNode(raw_node.RawNode):
    """The Raft core, which has no clock, disk or network. raft/core/raw_node.py describes how to drive it."""

    def tick(self, passed: int = 1) -> None:
        super().tick(as_int(passed))

    def propose(self, data: Iterable[Bytes]) -> None:
        super().propose([as_bytes(item) for item in data])

    def transfer_leadership(self, to: NodeId | None) -> None:
        super().transfer_leadership(as_int(to or NO_NODE))

    def defer(self, members: Iterable[NodeId]) -> None:
        super().defer(list(members))

    def applied(self, index: Index) -> None:
        super().applied(as_int(index))
