"""The cluster's time as this member knows it. All times are in nanoseconds, unless their names say otherwise.

    log time        what entries and timers hold; it never goes back (requests/entry_clock.py)
    cluster time    what clients see: the log time less what operators have corrected (mvcc/history/time_corrections.py)
    agreed time     what a majority of the voters' wall clocks confirms (wall_clocks.py)

Normally all three are equal. Suppose that all clocks showed 13:00 at 12:00, and are then set right. The agreed time is
12:00 again, but the other two stay an hour ahead. `kvctl time --correct` then sets the cluster time back to 12:00.

Monotonic clocks stand still while a machine sleeps, so afterwards the log time is behind. `kvctl time --correct` then
makes it jump forward, as it does after an outage. With --single-clock, it is never behind this machine's wall clock.
An embedded member uses `time_since_boot` instead, because its program may mock the wall clock.

The clocks of any majority give *bounds* for the time, such as 12:00 to 12:05. They *agree* only if the bounds are at
most SKEW_MAX_NS apart.

A member that has just started does not know how long the cluster was down. If it leads before it has seen a fresh
entry, it holds its first entry back until a majority agrees on the time, or for START_SECONDS.
"""

import asyncio
from typing import Final, final

import structlog

from kvstore.errors import Code, KvError
from kvstore.pb.command_pb2 import TimeCommand
from kvstore.store.clocks.wall_clocks import WallClocks
from kvstore.store.clocks.warnings import ClockWarnings
from kvstore.store.membership.leader_calls import ADVANCE_TIME, LeaderCalls
from kvstore.store.membership.peers import Peers
from kvstore.store.periodic import Changes, Pause
from kvstore.store.replica import Replica
from kvstore.store.requests.entry_clock import SKEW_MAX_NS, EntryClock, Nanoseconds
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.history.time_corrections import read_offset

log = structlog.get_logger(__name__)

NS_PER_SECOND: Final = 1_000_000_000
TICK_SECONDS: Final = 0.25
QUIET_TICK_SECONDS: Final = 1.0  # replaces TICK_SECONDS while no entries are applied
STARTING_TICK_SECONDS: Final = 0.05  # replaces TICK_SECONDS until this member knows the time
READ_INTERVAL_SECONDS: Final = 2.0  # the time between two readings of a voter's clock
START_SECONDS: Final = 2.0
_NOT_LEADING: Final = 0  # in place of the term in which this member leads
BEHIND_NS: Final = 60 * NS_PER_SECOND  # a clock that is this far behind the last entry's time is evidently wrong

NO_AGREEMENT: Final = KvError(
    Code.FAILED_PRECONDITION,
    "kvstore: no majority of the voters agrees on the time; set their clocks and start the voters that are down",
)


@final
class Clocks:
    """Estimates the three times, and keeps the log time close to the voters' wall clocks.

    The log time has three estimates: `stamp` for a new entry, `expiry_time` for TTLs, and `log_time` for the rest.
    """

    def __init__(
        self,
        replica: Replica,
        calls: LeaderCalls,
        peers: Peers,
        monotonic: Nanoseconds,
        *,
        has_single_clock: bool = False,
    ) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._entry_clock = EntryClock(monotonic)  # runs on from the time of the last entry, and gives the log time
        self._has_single_clock = has_single_clock
        # Peers on this machine sleep when it does, so the readings of their clocks age by its wall clock.
        readings_age_by = replica.wall_clock if has_single_clock else monotonic
        self._wall_clocks = WallClocks(replica, calls, self._entry_clock, readings_age_by)
        self._warnings = ClockWarnings(peers)
        # Passed as `shift`, this converts the readings and bounds of the wall clocks to log time.
        self._correction = 0  # how far operators have set the time back: the log time minus the cluster time

        self._knows_time = False  # whether this member has learnt the time since it started
        self._prepared_term = 0  # the last term in which this member became ready to create entries as the leader
        self._waiting_since: float | None = None  # when this leader began to wait for an agreement on the time
        calls.methods[ADVANCE_TIME] = self._serve_advance_time
        self.refresh()

    def refresh(self) -> None:
        """Reread the voters and the operators' time corrections from the store."""
        self._wall_clocks.voters = [voter.id for voter in self._peers.voters()]
        self._correction = read_offset(self._replica.store)

    def saw_fresh_entry(self) -> None:
        """Record that this member has applied an entry created after its start, and so knows the current time."""
        self._knows_time = True

    # The times

    def stamp(self) -> int:
        """Return the log time of an entry that is made now."""
        if self._has_single_clock:
            self._entry_clock.advance_to(self._replica.wall_clock() + self._correction)
        return self._entry_clock.stamp(self._replica.store.last_entry_time)

    def log_time(self) -> int:
        """Estimate the current log time. Works on any member, even one that has not caught up."""
        if self._knows_time:
            return self.stamp()  # the leader's entry clock defines the log time, and the others follow it
        bounds = self._wall_clocks.bounds(shift=self._correction)
        if bounds is None:
            return self.stamp()  # there is nothing to check the entry clock against
        return max(self.stamp(), bounds.earliest)  # the entry clock lags if this member lacks the latest entries

    def expiry_time(self) -> int:
        """Estimate the log time at which TTLs are checked.

        A member that has just started uses the wall clocks, since it does not know how long the cluster was down.
        """
        if self._knows_time:
            return self.stamp()
        return max(self.stamp(), self.agreed_time() + self._correction)

    def cluster_time(self) -> int:
        return self.log_time() - self._correction

    def agreed_time(self) -> int:
        """Return the time within the bounds that is nearest to the cluster time, or a cautious guess without bounds."""
        bounds = self._wall_clocks.bounds()
        if bounds is None:
            wall = self._replica.wall_clock()
            if not self._knows_time:
                return wall  # the cluster time still lacks the time that this member was down
            return min(wall, self.cluster_time())  # either may be wrong, and the earlier one expires nothing too soon
        if bounds.earliest == bounds.latest:
            return bounds.earliest  # the usual case, which saves computing the cluster time
        return bounds.nearest(self.cluster_time())

    @property
    def is_agreed(self) -> bool:
        bounds = self._wall_clocks.bounds()
        return bounds is not None and bounds.is_agreed

    def skews(self) -> dict[int, int]:
        """Return how far each clock is ahead of the agreed time, for this member and every measured peer."""
        agreed = self.agreed_time()
        return {member: wall - agreed for member, wall in self._wall_clocks.by_member().items()}

    # The leader's first entry

    def prepare_to_stamp(self) -> bool:
        """Try to learn the time if this leader's term is new. Return whether it may now create an entry."""
        if self._prepared_term != self._replica.node.term and self._is_established_leader():
            self._prepare_term()
        return self._knows_time

    def _is_established_leader(self) -> bool:
        """Whether this member leads, and has applied all entries of earlier terms."""
        return self._replica.leads and self._replica.store.applied_term == self._replica.node.term

    def _prepare_term(self) -> None:
        self.refresh()
        self._steer_entry_clock()
        if not self._knows_time and not self.is_agreed:
            readings = self._wall_clocks.of_voters(shift=self._correction)
            if self._start_or_continue_waiting(readings):
                return
            self._start_without_agreement(readings)
        self._knows_time = True
        self._prepared_term = self._replica.node.term

    def _start_or_continue_waiting(self, readings: list[int]) -> bool:
        """Return whether to wait for a voter's unread clock. The first call starts a timeout of START_SECONDS."""
        now = self._replica.now()
        if self._waiting_since is None:
            self._waiting_since = now
        are_all_read = len(readings) >= len(self._wall_clocks.voters)
        return not are_all_read and now < self._waiting_since + START_SECONDS

    def _start_without_agreement(self, readings: list[int]) -> None:
        voter_count = len(self._wall_clocks.voters)
        log.warning("no majority confirms the time", clocks=len(readings), voters=voter_count)
        has_majority = len(readings) > voter_count // 2
        is_new_cluster = not self._replica.store.last_entry_time  # so there is no entry to continue from
        if has_majority or is_new_cluster:
            self._entry_clock.advance_to(self._earliest_plausible(readings))

    def _earliest_plausible(self, readings: list[int]) -> int:
        """The earliest clock is the safe one to start from, since the log time can jump forward but never back."""
        last_entry_time = self._replica.store.last_entry_time
        plausible = [reading for reading in readings if reading >= last_entry_time - BEHIND_NS]
        return min(plausible, default=last_entry_time)

    # Following the wall clocks

    async def run(self, changes: Changes) -> None:
        pause = Pause(changes)
        read_at = 0.0
        try:
            while True:
                if self._replica.now() >= read_at or not self._knows_time:
                    read_at = self._replica.now() + READ_INTERVAL_SECONDS - TICK_SECONDS / 2  # the nearest tick
                    self._wall_clocks.read_voters_in_background()
                if self._knows_time:
                    await pause.wait(TICK_SECONDS, QUIET_TICK_SECONDS)
                else:
                    await asyncio.sleep(STARTING_TICK_SECONDS)
                self._tick()
        finally:
            await self._wall_clocks.stop()

    def _tick(self) -> None:
        self._wall_clocks.drop_old_readings()
        self._correction = read_offset(self._replica.store)
        self._steer_entry_clock()
        if not self._knows_time and self._replica.leads:
            # Wake the node, so that it calls `prepare_to_stamp` again for the first entry, which is still waiting.
            self._replica.node.wake()
        # Without the readings of a majority, it is unknown whose clock is wrong.
        if self._knows_time and self._wall_clocks.bounds() is not None:
            self._warnings.check_members(self.skews())
            self._warnings.check_cluster_time(ahead=self.cluster_time() - self.agreed_time())

    def _steer_entry_clock(self) -> None:
        """Move the clock of the log entries towards the time that the voters confirm."""
        self._entry_clock.advance_to(self._replica.store.last_entry_time)
        bounds = self._wall_clocks.bounds(shift=self._correction)
        if bounds is not None:
            # A leader may also jump forward early in its term. Other members pass no term, and adjust only gradually.
            led_term = self._replica.node.term if self._is_established_leader() else _NOT_LEADING
            self._entry_clock.steer(bounds, led_term)

    # For operators

    async def measure(self) -> None:
        """Read the clocks of all members now, including learners."""
        await asyncio.gather(*[self._wall_clocks.read(member.id) for member in self._peers.table()])
        self.refresh()

    async def correct(self, user: str, auth_revision: int) -> int:
        """Set the cluster time to the agreed time, and return how far it was ahead. Raises KvError."""
        await self._replica.linearizable()
        ahead = await self._measure_ahead()
        if abs(ahead) <= SKEW_MAX_NS:
            return 0
        if ahead > 0:
            return await self._set_back(user, auth_revision)
        await self._set_forward()
        log.info("set the cluster's time forward", seconds=-ahead // NS_PER_SECOND, user=user)
        return ahead

    async def _measure_ahead(self) -> int:
        """Return how far the cluster time is ahead of the agreed time. Raises KvError if the clocks do not agree."""
        await self.measure()
        if not self.is_agreed:
            raise NO_AGREEMENT.fresh()
        return self.cluster_time() - self.agreed_time()

    async def _set_forward(self) -> None:
        """Have the leader advance the log time. A smaller offset would not do, since timers hold log times."""
        await self._calls.call(ADVANCE_TIME, b"", self._replica.config.request_timeout)

    async def _serve_advance_time(self, _request: bytes) -> bytes:
        if await self._measure_ahead() < 0:
            self._entry_clock.advance_to(self.agreed_time() + self._correction)
        return b""

    async def _set_back(self, user: str, auth_revision: int) -> int:
        correction_before = self._correction
        command = TimeCommand(correct_to=self.agreed_time())
        await self._replica.propose_one(Op.TIME, command.SerializeToString(), user, auth_revision)
        self.refresh()
        set_back_by = self._correction - correction_before
        log.info("set the cluster's time back", seconds=set_back_by // NS_PER_SECOND, user=user)
        return set_back_by
