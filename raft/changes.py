"""Membership changes: notifies listeners of new configurations, and callers when their change is complete.

A configuration is in force as soon as it is in the log (thesis 4.1), so listeners are notified immediately, and again
if it is rolled back. A caller that requested a change waits until the new configuration is committed and applied
locally. `on_removed` is called once, when a committed and applied configuration no longer includes this node.
"""

import asyncio
from collections.abc import Callable
from typing import TypeAlias

from raft.core.raw_node import RawNode
from raft.errors import NotLeader, ProposalDropped, Stopped
from raft.types import Configuration, ConfigurationChange, Index, NodeId

Configurations: TypeAlias = list[tuple[Index, Configuration, bytes]]  # index, configuration, context; oldest first


class Changes:
    def __init__(self, node_id: NodeId) -> None:
        self.on_configuration: list[Callable[[Configurations], None]] = []
        self.on_removed: list[Callable[[], None]] = []
        self._node_id = node_id
        self._asked: list[tuple[ConfigurationChange, asyncio.Future[None]]] = []
        self._begun: list[tuple[tuple[Index, Configuration, bytes], asyncio.Future[None]]] = []
        self._notified: Configurations = []
        self._settled = False  # no caller is waiting, and the newest configuration is applied
        self._was_member = False
        self._removed = False

    async def wait(self, change: ConfigurationChange) -> None:
        """Request a change and wait until it is complete. Cancelling does not undo a change that was proposed."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        asked = (change, future)
        self._asked.append(asked)
        try:
            await future
        finally:
            if asked in self._asked:
                self._asked.remove(asked)
            self._begun = [begun for begun in self._begun if begun[1] is not future]

    def propose(self, raw: RawNode) -> None:
        """Propose the requested changes to the core."""
        asked = self._asked
        if not asked:
            return
        self._asked = []
        for change, future in asked:
            if future.done():
                continue  # its caller has given up
            try:
                index = raw.propose_configuration(change)
            except ProposalDropped as error:
                future.set_exception(error)
            else:
                first = [entry for entry in raw.configurations if entry[0] == index]
                self._begun.append((first[0], future))

    def notify(self, raw: RawNode, applied: Index) -> None:
        """Notify listeners and waiting callers. Called once per iteration of the driver."""
        if self._settled and not self._begun and raw.raft.configurations == self._notified:
            return
        configurations = raw.configurations
        if configurations != self._notified:
            self._notified = configurations
            for listener in list(self.on_configuration):
                listener(configurations)
        for first, future in list(self._begun):
            _resolve(first, future, configurations, applied)
        self._settled = not self._begun and configurations[-1][0] <= applied
        self._detect_removal(configurations, applied)

    def _detect_removal(self, configurations: Configurations, applied: Index) -> None:
        """Call the `on_removed` listeners if this node was removed.

        The node must have been a member before, since a joining node is also missing from old configurations.
        """
        ours = [
            self._node_id in configuration.members() for index, configuration, _ in configurations if index <= applied
        ]
        self._was_member = self._was_member or any(ours)
        in_force = self._node_id in configurations[-1][1].members()
        if self._was_member and not in_force and not ours[-1] and not self._removed:
            self._removed = True
            for listener in list(self.on_removed):
                listener()

    @property
    def wait_for_apply(self) -> bool:
        """Whether a notification is waiting for more entries to be applied."""
        return not self._settled or bool(self._begun)

    def fail(self, error: Stopped) -> None:
        for _, future in [*self._asked, *self._begun]:
            if not future.done():
                future.set_exception(error)


def _resolve(
    first: tuple[Index, Configuration, bytes],
    future: asyncio.Future[None],
    configurations: Configurations,
    applied: Index,
) -> None:
    """Resolve the caller's future if its change is complete or was overwritten.

    The change is recognized by its content, not by its index: a snapshot may cover that index even though another
    leader has overwritten the change.
    """
    if future.done():
        return
    index, wanted, wanted_context = first
    steps = [
        (at, made)
        for at, made, context in configurations
        if at >= index and (made.voters, made.learners, context) == (wanted.voters, wanted.learners, wanted_context)
    ]
    if not steps:
        future.set_exception(NotLeader(f"another leader has overwritten the change at {index}"))
    elif any(at <= applied and not made.voters_outgoing for at, made in steps):
        future.set_result(None)
