"""On the leader, finds out whether the cluster may be made to depend on a member. No vote moves by itself without this.

A member is *sound* if it stores and applies a fresh log entry within two seconds, is not stopping, has room on its
disk, and is under no suspicion of corruption. A member that is copying a snapshot, or whose disk hangs, may have nearly
all of the log, and in an idle cluster all of it. Under load, no member has the leader's very last entry. So only a
fresh entry shows progress, although it may still fit into the log of a full disk.

A member is under suspicion if a CORRUPT alarm names it or an unknown member, or if its data directory has the file
`suspect`. Before a voter is demoted, the voters that remain must pass the same test. `kvctl member promote`
follows etcd's rule instead (checks.py).
"""

import asyncio
from collections.abc import Iterable
from typing import Final, final

from kvstore.errors import Code, KvError
from kvstore.pb.peer_pb2 import MemberView
from kvstore.store.membership.leader_calls import LeaderCalls
from kvstore.store.membership.member_views import query_members
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.alarms import corrupt_members
from kvstore.store.state.command import Op
from raft.types import NO_NODE

FRESH_ENTRY_SECONDS: Final = 2.0
POLL_SECONDS: Final = 0.05


def may_be_corrupt(replica: Replica, member: int, view: MemberView) -> bool:
    """Whether the member's data may be corrupt. An alarm that names no member casts suspicion on all of them."""
    return view.is_suspect or not corrupt_members(replica.store).isdisjoint((member, NO_NODE))


@final
class Soundness:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers

    async def require(self, members: Iterable[int]) -> None:
        """Raise KvError unless all these members are sound."""
        problems = await self.problems(members)
        if problems:
            raise unsound_error(problems)

    async def problems(self, members: Iterable[int]) -> dict[int, str]:
        """Return a sentence for each of these members that is not sound. Raises KvError without a quorum."""
        # Publishing this member's name again changes nothing, and members of every release can apply it.
        await self._replica.propose_one(Op.MEMBER_PUBLISH, self._peers.publication().SerializeToString())
        fresh_index = self._replica.store.applied_index
        members = sorted(members)
        problems = await asyncio.gather(*[self._problem(member, fresh_index) for member in members])
        return {
            member: f"{self._peers.name_of(member)} {problem}"
            for member, problem in zip(members, problems, strict=True)
            if problem
        }

    async def _problem(self, member: int, fresh_index: int) -> str:
        deadline = self._replica.now() + FRESH_ENTRY_SECONDS
        while True:
            view = await self._view_of(member)
            if view is None:
                return "does not respond"
            if view.is_stopping:
                return "is stopping"
            if may_be_corrupt(self._replica, member, view):
                return "is under suspicion of corruption"
            if view.is_disk_nearly_full:
                return "has a nearly full disk"
            progress = self._replica.node.status().progress.get(member)
            if progress is not None and min(progress.match_index, view.index) >= fresh_index:
                return ""
            if self._replica.now() >= deadline:
                return f"has not stored and applied a new log entry within {FRESH_ENTRY_SECONDS:g} s"
            await asyncio.sleep(POLL_SECONDS)

    async def _view_of(self, member: int) -> MemberView | None:
        if member == self._replica.member_id:
            return self._peers.view()
        return (await query_members(self._calls, self._peers, [member]))[member]


def unsound_error(problems: dict[int, str]) -> KvError:
    return KvError(Code.FAILED_PRECONDITION, f"kvstore: {'; '.join(problems.values())}")
