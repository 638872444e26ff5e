"""Delays the proposals that need a higher feature level than the cluster has, and raises the level for them.

Suppose that a cluster of an older release gets a plain put and a put with a TTL. The first passes at once. The second
is proposed after the level has been raised, or fails with the reason why it cannot be raised.
"""

from collections.abc import Awaitable, Callable
from typing import NamedTuple, final

import structlog
from google.protobuf.message import DecodeError

from kvstore.errors import KvError
from kvstore.mvcc import schema
from kvstore.server.background import Background
from kvstore.server.members.levels.needs import needed_level, refuse_raising
from kvstore.server.replica import Replica
from kvstore.server.requests.proposal import Proposal
from kvstore.state.command import Op

log = structlog.get_logger(__name__)


class _Need(NamedTuple):
    """A user's need for a level. Proposals with the same need wait together."""

    level: int
    feature_name: str
    user: str


@final
class LevelFilter:
    def __init__(
        self,
        replica: Replica,
        background: Background,
        catch_up: Callable[[], Awaitable[None]],
        raise_level: Callable[[str, int, str], Awaitable[None]],
    ) -> None:
        """Both callbacks may raise KvError.

        catch_up: waits until this member knows the cluster's level.
        raise_level: gets a feature's name, a level and a user, and returns once the cluster has that level.
        """
        self._replica = replica
        self._background = background
        self._catch_up = catch_up
        self._raise_level = raise_level

    def pass_or_delay(self, proposals: list[Proposal]) -> list[Proposal]:
        """Return the proposals that the cluster's level allows. The others are proposed once it has been raised."""
        cluster_level = self._replica.store.feature_level
        lacks_idempotency = cluster_level < schema.LEVEL_WRITES
        allowed = []
        delayed: dict[_Need, list[Proposal]] = {}
        for proposal in proposals:
            has_idempotency_key = bool(proposal.idempotency_tag)
            may_need_level = proposal.op in (Op.TASK, Op.KEYS, Op.QUOTA) or (has_idempotency_key and lacks_idempotency)
            if not may_need_level:  # this spares most proposals the decoding
                allowed.append(proposal)
                continue

            try:
                level, feature_name = needed_level(proposal.decode(), has_idempotency_key)
            except DecodeError:  # apply reports a malformed request
                allowed.append(proposal)
                continue

            if level <= cluster_level:
                allowed.append(proposal)
            else:
                delayed.setdefault(_Need(level, feature_name, proposal.user), []).append(proposal)

        for need, waiting in delayed.items():
            self._background.start(self._raise_level_and_propose(need, waiting))
        return allowed

    async def _raise_level_and_propose(self, need: _Need, proposals: list[Proposal]) -> None:
        try:
            await self._catch_up()
            if self._is_unmet(need):
                # Raising the level rules out a rollback, so it is not done for requests that would fail anyway.
                await self._replica.linearizable()  # the check needs the current permissions
                proposals = self._refuse_invalid(proposals)
            if proposals and self._is_unmet(need):  # another request may have raised the level meanwhile
                await self._raise_level(need.feature_name, need.level, need.user)
                log.info("the cluster can no longer be rolled back, because a request has used a new feature")
        except KvError as error:
            for proposal in proposals:
                proposal.done(error)
        else:
            self._replica.propose(proposals)

    def _is_unmet(self, need: _Need) -> bool:
        return self._replica.store.feature_level < need.level

    def _refuse_invalid(self, proposals: list[Proposal]) -> list[Proposal]:
        """Fail the proposals that would fail at a higher level too, and return the others."""
        store = self._replica.store
        ledger = self._replica.tasks.ledger
        refusals = [refuse_raising(store, ledger, proposal.decode()) for proposal in proposals]
        valid = []
        for proposal, refusal in zip(proposals, refusals, strict=True):
            if refusal is None:
                valid.append(proposal)
            else:
                proposal.done(refusal)
        return valid
