"""Routes batches of proposals: a leader appends them to its log, and a follower forwards them to the leader."""

from collections.abc import Callable
from typing import final

from raft.apply import Applier
from raft.config import NodeConfig
from raft.core.raw_node import RawNode
from raft.errors import ProposalDropped
from raft.proposals import ProposalSource
from raft.transport.base import Transport
from raft.types import NO_NODE, Role


@final
class ProposalRouter:
    def __init__(
        self,
        config: NodeConfig,
        source: ProposalSource,
        transport: Transport,
        applier: Applier,
        wake: Callable[[], None],
    ) -> None:
        self._config = config
        self._source = source
        self._transport = transport
        self._applier = applier
        self._wake = wake

    def route(self, raw: RawNode, tick: int) -> None:
        """Append one batch if this node is the leader, or else forward it to the leader, without retries.

        Proposals stay in the source while no leader is reachable or the local state machine is behind.
        """
        leading = raw.role is Role.LEADER
        leader_id = raw.leader_id
        if leader_id == NO_NODE or self._applier.queue.bytes_ahead >= self._config.core.apply_bytes_max:
            return
        if not leading and leader_id not in self._transport.connected():
            return
        data = self._source.take(self._config.proposal_bytes_max, leading)
        if not data:
            return
        if leading:
            try:
                raw.propose(data)
            except ProposalDropped as error:
                # Do not wake the driver: a retry can succeed only after a message or a tick, which wake it anyway.
                self._source.returned(data, error)
                return
        else:
            raw.forward(data)
            self._applier.awaited_until = tick + 1
        if self._source.has_more:
            self._wake()  # the next iteration takes the rest
