"""The cluster's time as this member knows it, and the measurement of the voters' wall clocks behind it.

Every member queries the wall clock of every voter (the Clock RPC), and extrapolates the reading with its own monotonic
clock. So a new leader already has the readings, and a failover does not wait for them.

    log time        what entries and timers hold; it never goes back (requests/entry_clock.py)
    cluster time    what clients see: the log time less what operators have corrected (mvcc/history/time_corrections.py)
    agreed time     what a majority of the wall clocks confirms; the cluster time if that is within their bounds

Normally all three are equal. Suppose that all clocks showed 13:00 at 12:00, and are then set right. The agreed time is
12:00 again, but the other two stay an hour ahead. `kvctl time --correct` then sets the cluster time back to 12:00.

A member that has just started does not know how long the cluster was down. If it leads before it has seen a fresh
entry, it holds its first entry back until a majority agrees on the time, or for START_SECONDS.

All times are in nanoseconds, unless their names say otherwise.
"""

import asyncio
from typing import Final, NamedTuple, final

import structlog

from kvstore.errors import Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.history.time_corrections import read_offset
from kvstore.pb.command_pb2 import TimeCommand
from kvstore.pb.peer_pb2 import ClockResponse
from kvstore.server.background import Background
from kvstore.server.members.features import FeatureGate
from kvstore.server.members.leader_calls import CLOCK, LeaderCalls, query
from kvstore.server.members.peers import Peers
from kvstore.server.replica import Replica
from kvstore.server.requests.entry_clock import SKEW_MAX_NS, Bounds, EntryClock, Nanoseconds
from kvstore.state.command import Op

log = structlog.get_logger(__name__)

SECOND: Final = 1_000_000_000
TICK_SECONDS: Final = 0.25
STARTING_TICK_SECONDS: Final = 0.05  # replaces TICK_SECONDS until this member knows the time
ASK_SECONDS: Final = 2.0  # the time between two readings of a voter's clock
RESPONSE_SECONDS: Final = 1.0
READING_NS: Final = 10 * SECOND  # how long a reading of a peer's clock stays valid
START_SECONDS: Final = 2.0
BEHIND_NS: Final = 60 * SECOND  # a clock that is this far behind the last entry's time is evidently wrong

NO_AGREEMENT: Final = KvError(
    Code.FAILED_PRECONDITION,
    "kvstore: no majority of the voters agrees on the time; set their clocks and start the voters that are down",
)


class _ClockReading(NamedTuple):
    """A reading of a peer's clock, which showed `wall` at some moment between two local monotonic times."""

    wall: int
    sent_at: int
    received_at: int

    def estimate(self, now: int, own_wall: int) -> int:
        """Estimate the peer's clock at `now`, as the value closest to `own_wall` within the measurement error."""
        earliest = self.wall + now - self.received_at
        latest = self.wall + now - self.sent_at
        return min(max(own_wall, earliest), latest)


@final
class Clocks:
    """Measures the voters' clocks, and derives the log time, the cluster time and the agreed time."""

    def __init__(
        self, replica: Replica, calls: LeaderCalls, peers: Peers, features: FeatureGate, monotonic: Nanoseconds
    ) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._features = features
        self._monotonic = monotonic
        self._entry_clock = EntryClock(monotonic)
        self._readings: dict[int, _ClockReading] = {}
        self._in_flight: set[int] = set()  # members to which a request is in flight
        self._queries = Background()
        self._knows_time = False  # whether this member has learnt the time since it started
        self._prepared_term = 0  # the last term in which this member became ready to create entries as the leader
        self._waiting_since: float | None = None  # when this leader began to wait for an agreement on the time
        self._warned_of_skew: set[int] = set()  # members whose skew has been logged
        self._has_warned_ahead = False
        self._voters: list[int] = []
        self._correction = 0  # the log time minus the cluster time
        calls.methods[CLOCK] = self._answer
        self.refresh()

    def refresh(self) -> None:
        """Reread the voters and the operators' time corrections from the store."""
        self._voters = [voter.id for voter in self._peers.voters()]
        self._correction = read_offset(self._replica.store)

    def saw_fresh_entry(self) -> None:
        """Record that this member has applied an entry created after its start, and so knows the current time."""
        self._knows_time = True

    # The times

    def stamp(self) -> int:
        """Return the log time of an entry that is made now."""
        return self._entry_clock.stamp(self._replica.store.last_entry_time)

    def log_time(self) -> int:
        """Estimate the current log time. Works on any member, even one that has not caught up."""
        if self._knows_time and self._replica.leads:
            return self.stamp()
        bounds = self._log_time_bounds()
        if bounds is None:
            return self.stamp()
        return max(self.stamp(), bounds.earliest)

    def expiry_time(self) -> int:
        """Estimate the log time at which TTLs are checked.

        Unlike `log_time`, this estimate follows a jump of the wall clocks only gradually, as the times of log entries
        do. A member that has just started uses the wall clocks, since it does not know how long the cluster was down.
        """
        if self._knows_time:
            return self.stamp()
        return max(self.stamp(), self.agreed_time() + self._correction)

    def _steer_entry_clock(self) -> None:
        """Move the clock of the log entries towards the time that the voters confirm."""
        self.stamp()  # advance the entry clock to the time of the last applied entry
        bounds = self._log_time_bounds()
        if bounds is not None:
            self._entry_clock.steer(bounds, self._led_term())

    def cluster_time(self) -> int:
        return self.log_time() - self._correction

    def agreed_time(self) -> int:
        """Return the time that a majority of the voters' clocks confirms.

        Without a majority, return the earlier of the cluster time and this member's wall clock.
        """
        bounds = self._wall_bounds()
        if bounds is None:
            wall = self._replica.wall_clock()
            return min(wall, self.cluster_time()) if self._knows_time else wall
        if bounds.earliest == bounds.latest:
            return bounds.earliest
        return bounds.nearest(self.cluster_time())

    @property
    def is_agreed(self) -> bool:
        bounds = self._wall_bounds()
        return bounds is not None and bounds.is_agreed

    def skews(self) -> dict[int, int]:
        """Return how far each clock is ahead of the agreed time, for this member and every measured peer."""
        agreed = self.agreed_time()
        return {member: wall - agreed for member, wall in self._wall_clocks().items()}

    def _wall_clocks(self) -> dict[int, int]:
        """Estimate what the wall clocks show now, by member."""
        own = self._replica.wall_clock()
        now = self._monotonic()
        walls = {member: reading.estimate(now, own) for member, reading in self._readings.items()}
        walls[self._replica.member_id] = own
        return walls

    def _voter_clocks(self, offset: int) -> list[int]:
        walls = self._wall_clocks()
        return [walls[voter] + offset for voter in self._voters if voter in walls]

    def _wall_bounds(self) -> Bounds | None:
        """Return the range of times that a majority of the voters' clocks confirms, or None with too few readings.

        With three voters, the clocks [1, 5, 9] confirm exactly 5. If only [1, 9] are known, the range is 1 to 9.
        """
        return Bounds.of(self._voter_clocks(offset=0), len(self._voters))

    def _log_time_bounds(self) -> Bounds | None:
        """Like `_wall_bounds`, but converted to log times."""
        return Bounds.of(self._voter_clocks(self._correction), len(self._voters))

    def _led_term(self) -> int:
        """Return the current term if this member leads and has applied an entry of that term, and otherwise 0."""
        replica = self._replica
        if replica.leads and replica.store.applied_term == replica.node.term:
            return replica.node.term
        return 0

    # The first entry after a start

    def prepare_to_stamp(self) -> bool:
        """In a new term, set the entry clock from the voters' clocks.

        Returns whether this leader knows the time well enough to create a log entry.
        """
        if self._prepared_term != self._replica.node.term and self._led_term():
            self.refresh()
            self._steer_entry_clock()
            if not self._knows_time:
                self._knows_time = self.is_agreed or self._try_starting_without_agreement()
            if self._knows_time:
                self._prepared_term = self._led_term()
        return self._knows_time

    def _try_starting_without_agreement(self) -> bool:
        """Return whether to stop waiting for a majority to agree on the time.

        If so, start from the earliest plausible clock, because the log time can later jump forward but never back.
        """
        now = self._replica.now()
        applied_time = self._replica.store.last_entry_time
        if self._waiting_since is None:
            self._waiting_since = now
        clocks = self._voter_clocks(self._correction)
        if len(clocks) < len(self._voters) and now < self._waiting_since + START_SECONDS:
            return False

        log.warning("no majority confirms the time", clocks=len(clocks), voters=len(self._voters))
        # A minority's clocks are used only in a new cluster, which has no earlier entry to continue from.
        if len(clocks) > len(self._voters) // 2 or not applied_time:
            plausible = [clock for clock in clocks if clock >= applied_time - BEHIND_NS]
            start_time = min(plausible, default=0)
            self._entry_clock.stamp(start_time)  # moves the entry clock forward to that time, but never back
        return True

    # Measuring

    async def run(self) -> None:
        query_at = 0.0
        try:
            while True:
                if self._replica.now() >= query_at or not self._knows_time:
                    query_at = self._replica.now() + ASK_SECONDS
                    for voter in self._voters:
                        if voter not in self._in_flight:
                            self._queries.start(self._read_clock(voter))
                await asyncio.sleep(TICK_SECONDS if self._knows_time else STARTING_TICK_SECONDS)
                self._tick()
        finally:
            await self._queries.stop()

    def _tick(self) -> None:
        oldest = self._monotonic() - READING_NS
        self._readings = {member: reading for member, reading in self._readings.items() if reading.sent_at >= oldest}
        self._correction = read_offset(self._replica.store)
        self._steer_entry_clock()
        if not self._knows_time and self._replica.leads:
            # Wake the node, so that it calls `prepare_to_stamp` again for the first entry, which is still waiting.
            self._replica.node.wake()
        # Without the readings of a majority, it is unknown whose clock is wrong.
        if self._knows_time and self._wall_bounds() is not None:
            self._log_skews()
            self._warn_if_ahead()

    async def measure(self) -> None:
        """Read the clocks of all members now, including learners."""
        await asyncio.gather(*[self._read_clock(member.id) for member in self._peers.table()])
        self.refresh()

    async def _read_clock(self, member: int) -> None:
        if member == self._replica.member_id:
            return
        self._in_flight.add(member)
        sent_at = self._monotonic()
        try:
            response = await query(self._calls.ask, member, CLOCK, b"", RESPONSE_SECONDS, ClockResponse)
        finally:
            self._in_flight.discard(member)
        if isinstance(response, ClockResponse):
            self._readings[member] = _ClockReading(response.wall, sent_at, self._monotonic())

    async def _answer(self, _request: bytes) -> bytes:
        return ClockResponse(wall=self._replica.wall_clock()).SerializeToString()

    def _log_skews(self) -> None:
        for member, skew in self.skews().items():
            if abs(skew) > SKEW_MAX_NS and member not in self._warned_of_skew:
                self._warned_of_skew.add(member)
                name = self._peers.name_of(member)
                log.warning(
                    "a member's clock differs from the agreed time", member=name, ahead_seconds=round(skew / SECOND, 1)
                )
            elif abs(skew) < SKEW_MAX_NS // 2 and member in self._warned_of_skew:
                self._warned_of_skew.remove(member)
                log.info("a member's clock agrees again", member=self._peers.name_of(member))

    def _warn_if_ahead(self) -> None:
        """Warn once if the cluster's time is far ahead, and again only after it has been right in between."""
        ahead = self.cluster_time() - self.agreed_time()
        if ahead > BEHIND_NS and not self._has_warned_ahead:
            log.warning(
                "the cluster's time is ahead of the clocks",
                ahead_seconds=ahead // SECOND,
                what_to_do="kvctl time --correct",
            )
            self._has_warned_ahead = True
        elif ahead <= SKEW_MAX_NS:
            self._has_warned_ahead = False

    # For operators

    async def correct(self, user: str, auth_revision: int) -> int:
        """Set the cluster time back to the agreed time, and return the correction in nanoseconds. Raises KvError."""
        await self._replica.linearizable()
        await self.measure()
        if not self.is_agreed:
            raise NO_AGREEMENT.fresh()
        if self.cluster_time() - self.agreed_time() <= SKEW_MAX_NS:
            return 0

        await self._features.require_level("time correction", schema.LEVEL_ISOLATION, user)
        correction_before = self._correction
        command = TimeCommand(correct_to=self.agreed_time())
        await self._replica.propose_one(Op.TIME, command.SerializeToString(), user, auth_revision)
        self.refresh()
        log.info("set the cluster's time back", seconds=(self._correction - correction_before) // SECOND, user=user)
        return self._correction - correction_before
