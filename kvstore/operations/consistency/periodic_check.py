"""On the leader, compares all members in the background: after a start, at an interval, and after compactions.

A *round* compares the tasks (task_hashes.py), and then the keys in small parts (comparison.py). Each part is compared
at the newest revision, so a round holds back no history, and a compaction repeats only one part. Rounds never overlap,
and each step is followed by a rest, so their share of the CPU depends neither on the store's size nor on restarts.

A round begins at the key where the last one stopped, and wraps around. So changes of the leader starve no keys.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from typing import Final, TypeAlias, final

import structlog

from kvstore.common import levels
from kvstore.errors import CORRUPT, NOT_LEADER, KvError
from kvstore.operations.consistency.comparison import NOBODY, Comparison, dissenting_members
from kvstore.operations.consistency.range_hashes import FIRST_KEY
from kvstore.operations.consistency.task_hashes import TaskHashes
from kvstore.store.data.witnesses import Witnesses, correct_group, is_majority
from kvstore.store.membership.peers import Peers
from kvstore.store.periodic import seconds_to_beat
from kvstore.store.replica import Replica
from kvstore.store.space.alarms import Alarms

log = structlog.get_logger(__name__)

POLL_SECONDS: Final = 1.0
START_SECONDS: Final = 5.0  # the delay after a member's start, which lets it catch up and its peers reconnect
BACKOFF: Final = 4  # that delay is multiplied by this after each round that has missed a connected member
PART_RANGES: Final = 8
# The rest after a step, as a multiple of its duration. A step uses at most half a core, and so a round a sixth.
REST: Final = 2
KEY_BYTES: Final = 100  # keys are truncated to this length in the log

# Is called with each member that a round finds to be wrong, or with NOBODY.
OnCorrupt: TypeAlias = Callable[[int], Awaitable[None]]


@dataclass(slots=True)
class _Round:
    members: set[int]  # those that have responded in every step so far
    confirmed: set[int]  # those that have had the correct data in every step so far
    corrupt: set[int] = field(default_factory=set)


@final
class PeriodicCheck:
    def __init__(
        self,
        replica: Replica,
        peers: Peers,
        alarms: Alarms,
        comparison: Comparison,
        task_hashes: TaskHashes,
        witnesses: Witnesses,
        on_corrupt: OnCorrupt,
    ) -> None:
        self._replica = replica
        self._peers = peers
        self._alarms = alarms
        self._comparison = comparison
        self._task_hashes = task_hashes
        self._witnesses = witnesses
        self._on_corrupt = on_corrupt
        self._boots: dict[int, int] = {}  # by member: its last start for which a round was scheduled
        self._members: set[int] = set()  # as of the last poll
        self._due_at = math.inf
        self._retry_seconds = START_SECONDS
        self._began_at = replica.now()  # when the last round began
        self._compact_revision = 0  # as of that time
        self.rounds = 0  # how many rounds this member has completed

    async def run(self) -> None:
        config = self._replica.config
        interval = config.corrupt_check_time or math.inf
        while True:
            await asyncio.sleep(seconds_to_beat(min(POLL_SECONDS, interval)))
            if not self._replica.leads or not self._may_compare():
                continue
            if config.corrupt_check_time and (self._note_removals() | self._note_starts()):
                self._retry_seconds = START_SECONDS
                self._due_at = min(self._due_at, self._replica.now() + min(START_SECONDS, interval))
            if self._replica.now() < self._due_at and not self._is_due_after_compaction():
                continue

            if await self.compare():
                self._retry_seconds = START_SECONDS
                self._due_at = self._replica.now() + interval
            else:
                self._due_at = self._replica.now() + min(self._retry_seconds, interval)
                self._retry_seconds = min(BACKOFF * self._retry_seconds, interval)

    def _may_compare(self) -> bool:
        """Below levels.WRONG_COPIES, an alarm stops all writes. That happens only if the operator asks for checks."""
        replica = self._replica
        config = replica.config
        is_requested = config.corrupt_check_time_given or config.compact_hash_check
        # A lone member has nothing to compare, but its round disarms the alarms that former members have left.
        has_work = len(self._peers.table()) > 1 or bool(self._alarms.isolated and not self._alarms.is_isolated.is_set())
        return has_work and (is_requested or replica.store.feature_level >= levels.WRONG_COPIES)

    def _connected(self) -> set[int]:
        return {member.id for member in self._peers.table() if self._peers.is_connected(member.id)}

    def _note_starts(self) -> bool:
        """Return whether a member has started since the last call, or is back after it has missed a round."""
        seen = self._replica.store.seen
        boots = {member: seen[member][0] for member in self._connected() if member in seen}
        has_news = not boots.items() <= self._boots.items()
        self._boots.update(boots)
        return has_news

    def _note_removals(self) -> bool:
        """Return whether a member was removed since the last call, so that the witnesses may have become a majority."""
        before = self._members
        self._members = {member.id for member in self._peers.table()}
        return bool(before - self._members)

    def _is_due_after_compaction(self) -> bool:
        replica = self._replica
        if not replica.config.compact_hash_check or replica.store.compact_revision <= self._compact_revision:
            return False
        return replica.now() >= self._began_at + replica.config.compact_hash_check_time

    # One round

    async def compare(self) -> bool:
        """Run a round, and return whether it has compared all members that are connected."""
        self._began_at = self._replica.now()
        self._compact_revision = self._replica.store.compact_revision
        round_ = _Round(members=self._connected(), confirmed=self._connected())
        try:
            copies = await self._witnesses.copies(round_.members)
            await self._compare_tasks(round_)
            await self._compare_keys(round_)
            await self._conclude(round_, copies)
        except KvError as error:
            log.info("could not compare the members", reason=error.message)
            return False

        self.rounds += 1
        seconds = round(self._replica.now() - self._began_at, 1)
        log.info("compared the members", members=len(round_.members), corrupt=len(round_.corrupt), seconds=seconds)
        connected = self._connected()
        self._boots = {member: boot for member, boot in self._boots.items() if member in connected}
        return connected <= round_.members

    async def _compare_tasks(self, round_: _Round) -> None:
        began_at = self._replica.now()
        try:
            hashes = await self._task_hashes.compare(round_.members)
        except KvError as error:
            if error != CORRUPT:
                raise
            round_.confirmed.clear()  # an alarm that stops all writes also refuses the mark
            return
        seconds = self._replica.now() - began_at
        await self._judge(round_, hashes, await self._witnesses.copies_if_disputed(hashes), damaged=())
        await asyncio.sleep(REST * seconds)

    async def _compare_keys(self, round_: _Round) -> None:
        start = self._comparison.last_key
        key = await self._compare_part(round_, start)
        while key != FIRST_KEY:
            key = await self._compare_part(round_, key)
        while key < start:
            key = await self._compare_part(round_, key) or start

    async def _compare_part(self, round_: _Round, key: bytes) -> bytes:
        """Compare the next few ranges from `key` on. Return the key after them, or FIRST_KEY after the last range."""
        if not self._replica.leads:
            raise NOT_LEADER.fresh()
        began_at = self._replica.now()
        report = await self._comparison.part(key, members=round_.members, ranges_max=PART_RANGES)
        seconds = self._replica.now() - began_at

        for member, keys in sorted(report.wrong.items()):
            if member not in round_.corrupt:  # logged first, because a repair destroys the evidence
                name = "unknown" if member == NOBODY else self._peers.name_of(member)
                log.error("keys differ", member=name, first_keys=[_printable(key[:KEY_BYTES]) for key in keys])
        await self._judge(round_, report.hashes, report.copies, report.damaged)
        await asyncio.sleep(REST * seconds)
        return report.next_key

    async def _judge(
        self, round_: _Round, hashes: dict[int, int], copies: Collection[int], damaged: Collection[int]
    ) -> None:
        """Act on the hashes of one step. The arguments are those of `dissenting_members`."""
        table = self._peers.table()
        round_.members &= hashes.keys()  # a member that does not respond must not delay every further step
        correct = correct_group({member: hashes[member] for member in hashes.keys() - damaged}, table, copies)
        round_.confirmed &= correct

        # A member that is wrong elsewhere outvotes nobody. So those that go on serving are always a majority.
        known = self._alarms.isolated | round_.corrupt
        wrong = dissenting_members({member: hashes[member] for member in hashes.keys() - known}, table, copies, damaged)
        if correct:  # a repair that has failed in an earlier round is tried again
            wrong |= (hashes.keys() & known) - correct
        for member in sorted(wrong - round_.corrupt):
            round_.corrupt.add(member)
            await self._on_corrupt(member)

    async def _conclude(self, round_: _Round, first_copies: dict[int, int]) -> None:
        """Confirm the copies that have had the correct data since the round began, and disarm disproved alarms."""
        table = self._peers.table()
        members = {member.id for member in table}
        witnesses = round_.confirmed - (await self._witnesses.copies(round_.confirmed)).keys()
        # During a dispute, all members may agree only because snapshots have replaced the good copies.
        is_undisputed = members <= round_.confirmed and NOBODY not in self._alarms.isolated
        if not (is_undisputed or is_majority(witnesses, table)):
            return
        for member in sorted(first_copies.keys() & round_.confirmed):
            await self._witnesses.confirm(member, first_copies[member])
        unconfirmed = (members - round_.confirmed) | round_.corrupt
        for member in sorted(self._alarms.isolated - unconfirmed):
            await self._alarms.disarm_corrupt(member)


def _printable(key: bytes) -> str:
    """Return the key as Python writes bytes, without the b'' around it."""
    return ascii(key)[len("b'") : -len("'")]
