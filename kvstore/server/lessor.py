"""The lessor tracks when leases expire. It does no I/O: it receives the time and returns lists of what is due.

The lessor of every member knows all leases, but only the leader's tracks time. Even the leader's lessor does not revoke
anything: it names the leases to propose for revocation. Until the proposal is made, a lease can still be kept alive,
even after its TTL has passed. While the proposal is in flight, a keep-alive has to wait for its outcome.

    follower          a table of leases, without expiry times
      promote         every lease gets its full TTL plus an election timeout, since the remaining time is unknown
      tick            -> leases to revoke (at most RATE per second), checkpoints to write
      renew, changed  the expiry moves
      demote          back to the plain table; proposals in flight are dropped

Expiry. A grant or a keep-alive sets `lease.expiry`. A promotion sets one number for all leases, `_floor`: a lease lives
until its own expiry or `_floor` plus the time that the log gives it, whichever is later. So a promotion costs the
same for one lease and for a million. Once this leader has granted or renewed a lease, only its own expiry counts.

Each lease is in one slot of a timer wheel, which says when to check it again: at its expiry or in a minute, whichever
comes first. A keep-alive only moves the expiry and does not touch the wheel; when the slot is due, a lease that is
still alive moves to a later slot. For 100,000 leases, one such round measured 33 ms (97 ms for a heap with lazy
deletion) and takes 8 bytes per lease (80 for the heap). The order within a slot does not matter, since the rate limit
spreads revocations anyway. A revoked lease stays in the wheel until its slot is due, which is why that is at most a
minute away.

Checkpoints. A new leader restarts every TTL, so the lease of a dead client would never expire if leaders changed more
often than its TTL. Therefore, when half the TTL has passed without a keep-alive, the remaining time is written to the
log. Live clients send keep-alives earlier, usually after a third of the TTL. With `checkpoints` (off by default, like
etcd's alpha feature) the remaining time is also written every five minutes, which matters for leases that last a week.
The first keep-alive after a checkpoint must clear it through the log before it is acknowledged.

After this process has stalled, keep-alives may still be waiting in its sockets, so no lease expires for one election
timeout.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from math import ceil
from typing import Final, final

from kvstore.common.histogram import Histogram
from kvstore.errors import LEADER_CHANGED, KvError
from kvstore.mvcc.leases import LeaseChange, LeaseRow

SLOT_SECONDS: Final = 0.25
REVISIT_SECONDS_MAX: Final = 60.0  # maximum time between two checks of a lease
RATE: Final = 1000  # leases revoked per second, as in etcd
REVOKES_MAX: Final = RATE // 2  # maximum number of revocations per proposal
CHECKPOINT_SECONDS: Final = 300  # with `checkpoints`, the interval at which the remaining TTL is logged
CHECKPOINTS_MAX: Final = 1000  # maximum number of checkpoints per proposal
CHECKPOINT_RETRY_SECONDS: Final = 10.0
VISITS_MAX: Final = 2000  # maximum number of leases checked per tick (about 1 ms of work)
STALL_SECONDS: Final = 1.0  # a longer gap between two ticks means that this process was stalled
RETRY_SECONDS: Final = 3.0  # the delay before a failed revocation is proposed again
BYTES_PER_LEASE: Final = 200  # measured; includes the object, its fields, and its table and timer wheel entries

UNKNOWN: Final = 0  # `renew` returns UNKNOWN, REVOKING or CHECKPOINTED when it cannot return a TTL.
REVOKING: Final = -1
CHECKPOINTED: Final = -2

# The callback of a keep-alive that waits because its lease is being revoked. It gets UNKNOWN if the revocation
# succeeds, and otherwise the revocation's error.
Outcome = Callable[[int | KvError], None]


@final
class Lease:
    __slots__ = ("expiry", "id", "remaining", "term", "ttl")

    def __init__(self, id_: int, row: LeaseRow) -> None:
        self.id = id_
        self.ttl = row.ttl
        self.remaining = row.remaining  # the seconds that were left at its checkpoint; 0 if it has none
        self.expiry = 0.0
        self.term = -1  # the term in which this member, as the leader, last granted or renewed the lease


@final
class Due:
    """The revocations and checkpoints that a tick has found to be due."""

    __slots__ = ("checkpoints", "more", "revokes")

    def __init__(self, revokes: list[int], checkpoints: list[tuple[int, int]], more: bool) -> None:
        self.revokes = revokes
        self.checkpoints = checkpoints  # (lease, remaining seconds)
        self.more = more  # whether more leases are due for a check; if so, call `tick` again soon


@final
class Lessor:
    """Tracks the leases and their expiry. All times are in seconds of one monotonic clock."""

    def __init__(self, extend: float, checkpoints: bool = False) -> None:
        self._extend = extend  # the election timeout; a new leader extends every lease by this much
        self._checkpoints = checkpoints
        self._leases: dict[int, Lease] = {}
        self.term = 0  # the term in which this member leads; 0 if it does not
        self.ttls = Histogram(first=1, buckets=24)  # the TTLs of the granted leases
        self.revoked = self.renewed = 0
        self._reset_timing(now=0.0)

    def _reset_timing(self, now: float) -> None:
        """Initialise everything that only a leader tracks."""
        self._floor = now + self._extend  # the time from which the TTLs of inherited leases count
        self._slots: dict[int, list[Lease]] = {}  # the timer wheel, by slot number
        self._next_slot = int(now / SLOT_SECONDS)
        self._visits: Iterator[Lease] = iter(())  # the unchecked leases of the timer wheel's current slot
        self._due_slots: deque[list[Lease]] = deque()
        self._expired: deque[Lease] = deque()
        # Leases proposed for revocation, with the callbacks that wait for the outcome.
        self._revoking: dict[int, list[Outcome]] = {}
        self._due_checkpoints: deque[Lease] = deque()
        self._checkpointing: set[int] = set()  # leases with a proposed checkpoint that has not been applied yet
        # Renewed leases whose old checkpoint is being cleared. They get no new checkpoint until that is done.
        self._clearing: set[int] = set()
        self._allowance = 0.0  # revocations that the rate limit permits now
        self._last_tick = now
        self._not_before = now  # no lease expires before this time

    # The table, on every member

    def load(self, rows: Iterable[tuple[int, LeaseRow]]) -> None:
        """Add the leases of a store that has just been opened, or that a snapshot has replaced."""
        for id_, row in rows:
            lease = self._leases[id_] = Lease(id_, row)
            if self.term:
                self._place(lease, self._last_tick)

    def clear(self) -> None:
        """Forget all leases."""
        self._leases = {}

    def changed(self, changes: list[LeaseChange], now: float, term: int) -> None:
        """Process applied lease changes in order. All of them were made in `term` or later."""
        for id_, row, granted in changes:
            if row is None:
                self.revoked += 1
                self._leases.pop(id_, None)
                self._checkpointing.discard(id_)
                self._clearing.discard(id_)
                for outcome in self._revoking.pop(id_, ()):
                    outcome(UNKNOWN)
            elif granted:
                self.ttls.observe(row.ttl)
                lease = self._leases[id_] = Lease(id_, row)
                lease.expiry = now + row.ttl
                if self.term:
                    # Record the term if this leader granted the lease. Leases from earlier terms get an extra election
                    # timeout, so that their clients have time to find the new leader.
                    if term == self.term:
                        lease.term = term
                    self._place(lease, now)
            elif id_ in self._leases:  # a checkpoint was written or cleared
                lease = self._leases[id_]
                # Pin the expiry before `remaining` changes, since a checkpoint must affect only the next leader.
                lease.expiry = self._expiry(lease)
                lease.remaining = row.remaining
                self._checkpointing.discard(id_)
                if not row.remaining:
                    self._clearing.discard(id_)

    def __len__(self) -> int:
        return len(self._leases)

    def __contains__(self, id_: int) -> bool:
        return id_ in self._leases

    @property
    def size_bytes(self) -> int:
        """Roughly the memory that the leases take."""
        return BYTES_PER_LEASE * len(self._leases)

    def ids(self) -> list[int]:
        """Return the lease ids. The leader sorts them by expiry, as etcd does. A follower sorts them by id."""
        if not self.term:
            return sorted(self._leases)
        return [lease.id for lease in sorted(self._leases.values(), key=self._expiry)]

    # Time, on the leader

    def promote(self, term: int, now: float) -> None:
        """Start tracking time as the leader of `term`. Every lease gets its full TTL, counted from `now`."""
        self.demote()
        self.term = term
        self._reset_timing(now)
        self._due_slots.append(list(self._leases.values()))

    def demote(self) -> None:
        waiting = self._revoking
        self._revoking = {}
        self.term = 0
        self._reset_timing(now=0.0)
        for outcomes in waiting.values():
            for outcome in outcomes:
                outcome(LEADER_CHANGED)

    def _expiry(self, lease: Lease) -> float:
        if lease.term == self.term:
            return lease.expiry
        return max(lease.expiry, self._floor + (lease.remaining or lease.ttl))

    def renew(self, id_: int, now: float) -> int:
        """Renew the lease and return its TTL.

        Returns UNKNOWN if there is no such lease. Returns REVOKING if the caller must wait with `when_revoked`, and
        CHECKPOINTED if the caller must first clear the lease's checkpoint through the log.
        """
        lease = self._leases.get(id_)
        if lease is None:
            return UNKNOWN
        if id_ in self._revoking:
            return REVOKING
        # The lease is extended at once, because a slow disk may take long to clear its checkpoint.
        lease.expiry = now + lease.ttl
        lease.term = self.term
        if lease.remaining or id_ in self._checkpointing:
            self._clearing.add(id_)
            return CHECKPOINTED
        self.renewed += 1
        return lease.ttl

    def when_revoked(self, id_: int, outcome: Outcome) -> None:
        """Call `outcome` when the lease's pending revocation ends: with UNKNOWN on success, or with the error."""
        self._revoking[id_].append(outcome)

    def time_to_live(self, id_: int, now: float) -> tuple[int, int] | None:
        """Return the remaining TTL in whole seconds and the granted TTL, or None if there is no such lease."""
        lease = self._leases.get(id_)
        if lease is None:
            return None
        # Cap the result at the granted TTL, to hide the extra time that a new leader adds.
        return max(0, int(min(self._expiry(lease) - now, lease.ttl))), lease.ttl

    def postpone(self, now: float) -> None:
        """Revoke nothing for an election timeout, because this member has been unable to renew leases."""
        self._not_before = now + self._extend

    def tick(
        self, now: float, *, revoke: bool = True, checkpoint: bool = True, spared: Callable[[], set[int]] = set
    ) -> Due:
        """Return the revocations and checkpoints that are due; none if this member is not the leader.

        Call it every SLOT_SECONDS, and again at once while `more` is true. `revoke` and `checkpoint` say whether a
        proposal of that kind may be made now. `spared` returns the leases that must not be revoked yet.
        """
        if not self.term:
            return Due(revokes=[], checkpoints=[], more=False)

        if now - self._last_tick > STALL_SECONDS:
            self.postpone(now)
        self._allowance = min(self._allowance + RATE * (now - self._last_tick), REVOKES_MAX)
        self._last_tick = now

        while (self._next_slot + 1) * SLOT_SECONDS <= now:
            leases = self._slots.pop(self._next_slot, None)
            if leases:
                self._due_slots.append(leases)
            self._next_slot += 1

        more = self._visit(now)
        revokes = self._take_revocations(now, spared()) if revoke and self._expired else []
        checkpoints = self._take_checkpoints(now) if checkpoint else []
        return Due(revokes, checkpoints, more)

    def _place(self, lease: Lease, now: float, earliest: float = 0.0) -> None:
        """Put the lease into the timer wheel, in the slot for its next check."""
        expiry = self._expiry(lease)
        checkpoint_at = expiry - (lease.remaining or lease.ttl) + self._checkpoint_slack(lease)
        check_at = min(expiry, now + REVISIT_SECONDS_MAX, checkpoint_at)
        slot = max(int(max(check_at, earliest) / SLOT_SECONDS), self._next_slot)
        leases = self._slots.get(slot)
        if leases is None:
            self._slots[slot] = [lease]
        else:
            leases.append(lease)

    def _checkpoint_slack(self, lease: Lease) -> float:
        """Return how many seconds may pass after a renewal or checkpoint before the next checkpoint is due."""
        half = lease.ttl / 2
        return min(half, CHECKPOINT_SECONDS) if self._checkpoints else half

    def _needs_checkpoint(self, lease: Lease, left: float) -> bool:
        return (lease.remaining or lease.ttl) - left >= self._checkpoint_slack(lease)

    def _visit(self, now: float) -> bool:
        """Check up to VISITS_MAX leases whose slot is due. Returns whether more may be left."""
        for _ in range(VISITS_MAX):
            lease = next(self._visits, None)
            while lease is None:
                if not self._due_slots:
                    return False
                self._visits = iter(self._due_slots.popleft())
                lease = next(self._visits, None)
            if self._leases.get(lease.id) is not lease:
                continue  # the lease has been revoked meanwhile
            left = self._expiry(lease) - now
            if left <= 0:
                self._expired.append(lease)
            elif self._needs_checkpoint(lease, left):
                self._due_checkpoints.append(lease)
                self._place(lease, now, earliest=now + min(CHECKPOINT_RETRY_SECONDS, left))
            else:
                self._place(lease, now)
        return True

    def _take_revocations(self, now: float, spared: set[int]) -> list[int]:
        ids: list[int] = []
        while self._expired and self._allowance >= 1 and now >= self._not_before:
            lease = self._expired.popleft()
            if self._leases.get(lease.id) is not lease:
                continue  # the lease has been revoked meanwhile
            if self._expiry(lease) > now:  # the lease was renewed while it waited for revocation
                self._place(lease, now)
                continue
            if lease.id in spared:
                self._place(lease, now, earliest=now + SLOT_SECONDS)
                continue
            self._revoking.setdefault(lease.id, [])
            self._allowance -= 1
            ids.append(lease.id)
        return ids

    def _take_checkpoints(self, now: float) -> list[tuple[int, int]]:
        checkpoints: list[tuple[int, int]] = []
        while self._due_checkpoints and len(checkpoints) < CHECKPOINTS_MAX and now >= self._not_before:
            lease = self._due_checkpoints.popleft()
            left = self._expiry(lease) - now
            if lease.id in self._clearing:
                continue
            if left > 0 and self._leases.get(lease.id) is lease and self._needs_checkpoint(lease, left):
                checkpoints.append((lease.id, ceil(left)))
                self._checkpointing.add(lease.id)
        return checkpoints

    def not_revoked(self, ids: list[int], error: KvError, unknown: bool, now: float) -> None:
        """Handle a failed proposal to revoke leases, and schedule a retry.

        `unknown` means that the proposal may still commit. Keep-alives for these leases then wait for the retry.
        """
        for id_ in ids:
            for outcome in self._revoking.get(id_, ()):
                outcome(error)
            lease = self._leases.get(id_)
            if lease is None or not unknown:
                self._revoking.pop(id_, None)
            else:
                self._revoking[id_] = []
            if lease is not None:
                self._place(lease, now, earliest=now + RETRY_SECONDS)
