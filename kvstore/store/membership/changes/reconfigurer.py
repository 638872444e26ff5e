"""Changes Raft's configuration on the leader, one change at a time.

    async with reconfigurer.exclusive():
        checks.check_promote(learner_id)
        await reconfigurer.commit(change, voters=(learner_id,))

The checks in such a block see the current members, because it first waits until all earlier changes are applied.
"""

import asyncio
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any, Final, final

import structlog

from kvstore.common.failpoints import fail_async
from kvstore.errors import LEADER_CHANGED, STOPPED, TIMEOUT, TOO_MANY_REQUESTS, Code, KvError
from kvstore.pb import rpc_pb2
from kvstore.pb.command_pb2 import MemberChange
from kvstore.store.membership.member_lists import lenders_of
from kvstore.store.replica import Replica
from raft.errors import ChangeRefused, NotLeader, Stopped
from raft.types import ConfigurationChange

log = structlog.get_logger(__name__)

POLL_SECONDS: Final = 0.05
WAITING_MAX: Final = 16  # maximum number of membership changes queued at the leader

Ids = tuple[int, ...]


@final
class Reconfigurer:
    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._one_at_a_time = asyncio.Lock()
        self._waiting = 0
        self._checked_term = 0  # the term in which the current `exclusive` block began
        self._detached: asyncio.Task[Any] | None = None  # a membership change that continues if its caller gives up

    @asynccontextmanager
    async def exclusive(self) -> AsyncIterator[None]:
        """Serialize membership changes. Raises KvError if too many wait."""
        if self._waiting >= WAITING_MAX:
            raise TOO_MANY_REQUESTS.fresh()
        self._waiting += 1
        try:
            async with self._one_at_a_time:
                self._checked_term = self._replica.node.status().term
                await self._wait_for_earlier_changes()
                yield
        finally:
            self._waiting -= 1

    async def _wait_for_earlier_changes(self) -> None:
        """Wait until every membership change in the log has been applied to the member table. Raises KvError.

        Holding the lock is not enough: a change may still be in progress if its caller gave up or a previous leader
        began it.
        """
        replica = self._replica
        deadline = replica.now() + replica.config.request_timeout
        await replica.linearizable()

        while self._is_change_in_progress():
            if replica.now() >= deadline:
                raise TIMEOUT.fresh()
            await asyncio.sleep(POLL_SECONDS)
        try:
            await replica.node.wait_applied(replica.node.status().commit)
        except Stopped:
            raise STOPPED.fresh() from None

    def _is_change_in_progress(self) -> bool:
        if self._replica.node.status().pending_change:
            return True
        return self._detached is not None and not self._detached.done()

    async def commit(self, change: MemberChange, *, voters: Ids = (), learners: Ids = (), removed: Ids = ()) -> None:
        """Change Raft's configuration, with `change` as its context, and wait until it is applied. Raises KvError."""
        node = self._replica.node
        change.lenders[:] = sorted({*change.lenders, *lenders_of(self._replica.store)} - {*voters, *removed})
        context = change.SerializeToString(deterministic=True)
        raft_change = ConfigurationChange(voters=voters, learners=learners, removed=removed, context=context)
        await fail_async("memberBeforePropose")
        try:
            if node.term != self._checked_term:  # another leader may have changed the membership since the checks
                raise LEADER_CHANGED.fresh()
            await node.change_configuration(raft_change)
        except ChangeRefused as error:
            raise KvError(Code.FAILED_PRECONDITION, f"etcdserver: {error}") from None
        except NotLeader:
            raise LEADER_CHANGED.fresh() from None
        except Stopped:
            raise STOPPED.fresh() from None

    async def commit_replacement(self, voter: int, learner: int, *, is_for_stop: bool = False) -> None:
        """Promote the learner and demote the voter in one change."""
        promoted = rpc_pb2.Member(ID=learner)
        change = MemberChange(op=MemberChange.PROMOTE, member=promoted, replaces=voter)
        if is_for_stop:
            change.lenders.append(voter)
        await self.commit(change, voters=(learner,), learners=(voter,))

    async def commit_removal(self, member: int) -> None:
        change = MemberChange(op=MemberChange.REMOVE, member=rpc_pb2.Member(ID=member))
        await self.commit(change, removed=(member,))
        log.info("removed a member", member=f"{member:x}")

    def detach(self, change: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a change as a task that outlives its caller. The next change waits for that task."""
        self._detached = asyncio.get_running_loop().create_task(change)
        self._detached.add_done_callback(_log_failure)
        return self._detached

    async def stop(self) -> None:
        if self._detached is not None:
            self._detached.cancel()
            await asyncio.gather(self._detached, return_exceptions=True)


def _log_failure(task: asyncio.Task[Any]) -> None:
    """Log the failure of a detached change, whose caller may be gone."""
    if not task.cancelled() and task.exception() is not None:
        log.warning("could not complete a membership change", reason=str(task.exception()))
