"""The lessor tracks when leases expire. It does no I/O: it receives the time and returns lists of what is due.

The lessor of every member knows all leases, but only the leader's tracks time. Even the leader's lessor does not revoke
anything: it names the leases to propose for revocation. Until the proposal is made, a lease can still be kept alive,
even after its TTL has passed. While the proposal is in flight, a keep-alive has to wait for its outcome.

    follower          a table of leases, without expiry times
      promote         every lease gets its full TTL plus an election timeout, since the remaining time is unknown
      tick            -> leases to revoke (at a limited rate), checkpoints to write
      renew, changed  the expiry moves
      demote          back to the plain table; proposals in flight are dropped

A *checkpoint* records a lease's remaining TTL in the log, for the next leader. The first keep-alive after a checkpoint
must clear it through the log before it is acknowledged. schedule.py decides when each lease is due.
"""

from collections.abc import Callable, Iterable
from typing import Final, final

from kvstore.common.histogram import Histogram
from kvstore.errors import LEADER_CHANGED, KvError
from kvstore.store.leases.schedule import LeaseSchedule
from kvstore.store.leases.wheel import Lease
from kvstore.store.state.mvcc.leases import LeaseChange, LeaseRow

RETRY_SECONDS: Final = 3.0  # the delay before a failed revocation is proposed again

GONE: Final = 0  # the TTL that a keep-alive reports, as in etcd, if its lease does not exist
# `renew` returns one of these instead of a TTL if the keep-alive has to wait.
REVOKING: Final = -1  # wait with `when_revoked`
CHECKPOINTED: Final = -2  # clear the lease's checkpoint through the log, and renew again

# The callback of a keep-alive that waits because its lease is being revoked. It gets GONE if the revocation
# succeeds, and otherwise the revocation's error.
Outcome = Callable[[int | KvError], None]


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

    def __init__(self, election_timeout: float, periodic_checkpoints: bool = False) -> None:
        self._election_timeout = election_timeout
        self._periodic_checkpoints = periodic_checkpoints
        self._leases: dict[int, Lease] = {}
        self.term = 0  # the term in which this member leads; 0 if it does not
        self._schedule = self._new_schedule(now=0.0)

        # The leases with a proposal in flight
        self._revoking: dict[int, list[Outcome]] = {}  # with the callbacks that wait for the outcome
        self._checkpointing: set[int] = set()
        self._clearing: set[int] = set()  # these get no new checkpoint until their old one is cleared

        # Metrics
        self.ttls = Histogram(first=1, buckets=24)  # the TTLs of the granted leases
        self.revoked = 0
        self.renewed = 0

    @property
    def is_leader(self) -> bool:
        return self.term != 0

    # The table, on every member

    def load(self, rows: Iterable[tuple[int, LeaseRow]]) -> None:
        """Add the leases of a store that has just been opened, or that a snapshot has replaced."""
        for id_, row in rows:
            lease = Lease(id_, row)
            self._leases[id_] = lease
            if self.is_leader:
                self._schedule.add(lease, self._schedule.last_tick)

    def clear(self) -> None:
        """Forget all leases."""
        self._leases.clear()

    def changed(self, changes: list[LeaseChange], now: float, term: int) -> None:
        """Process applied lease changes in order. All of them were made in `term` or later."""
        for id_, row, granted in changes:
            if row is None:
                self._on_revoked(id_)
            elif granted:
                self._on_granted(Lease(id_, row), now, term)
            elif id_ in self._leases:
                self._on_checkpoint(self._leases[id_], row.remaining)

    def _on_revoked(self, id_: int) -> None:
        self.revoked += 1
        self._leases.pop(id_, None)
        self._checkpointing.discard(id_)
        self._clearing.discard(id_)
        for outcome in self._revoking.pop(id_, ()):
            outcome(GONE)

    def _on_granted(self, lease: Lease, now: float, term: int) -> None:
        self.ttls.observe(lease.ttl)
        self._leases[lease.id] = lease
        lease.expiry = now + lease.ttl
        if self.is_leader:
            # A lease from an earlier term counts as inherited, which gives its client time to find the new leader.
            if term == self.term:
                lease.term = term
            self._schedule.add(lease, now)

    def _on_checkpoint(self, lease: Lease, remaining: int) -> None:
        """Record a checkpoint. A `remaining` of 0 clears it."""
        # Pin the expiry before `remaining` changes, since a checkpoint must affect only the next leader.
        lease.expiry = self._schedule.expiry(lease)
        lease.remaining = remaining
        self._checkpointing.discard(lease.id)
        if not remaining:
            self._clearing.discard(lease.id)

    def __len__(self) -> int:
        return len(self._leases)

    def __contains__(self, id_: int) -> bool:
        return id_ in self._leases

    def ids(self) -> list[int]:
        """Return the lease ids. The leader sorts them by expiry, as etcd does. A follower sorts them by id."""
        if not self.is_leader:
            return sorted(self._leases)
        return [lease.id for lease in sorted(self._leases.values(), key=self._schedule.expiry)]

    # Time, on the leader

    def promote(self, term: int, now: float) -> None:
        """Start tracking time as the leader of `term`. Every lease gets its full TTL, counted from `now`."""
        self.demote()
        self.term = term
        self._schedule = self._new_schedule(now)
        self._schedule.add_all()

    def demote(self) -> None:
        waiting = self._revoking
        self._revoking = {}
        self._checkpointing.clear()
        self._clearing.clear()
        self.term = 0
        self._schedule = self._new_schedule(now=0.0)
        for outcomes in waiting.values():
            for outcome in outcomes:
                outcome(LEADER_CHANGED)

    def _new_schedule(self, now: float) -> LeaseSchedule:
        return LeaseSchedule(self._leases, self.term, now, self._election_timeout, self._periodic_checkpoints)

    def renew(self, id_: int, now: float) -> int:
        """Renew the lease and return its TTL, or else GONE, REVOKING or CHECKPOINTED."""
        lease = self._leases.get(id_)
        if lease is None:
            return GONE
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
        """Call `outcome` when the lease's pending revocation ends: with GONE on success, or with the error."""
        self._revoking[id_].append(outcome)

    def time_to_live(self, id_: int, now: float) -> tuple[int, int] | None:
        """Return the remaining TTL in whole seconds and the granted TTL, or None if there is no such lease."""
        lease = self._leases.get(id_)
        if lease is None:
            return None
        # Cap the result at the granted TTL, to hide the extra time that a new leader adds.
        left = min(self._schedule.expiry(lease) - now, lease.ttl)
        return max(0, int(left)), lease.ttl

    def postpone(self, now: float) -> None:
        """Revoke nothing for an election timeout, because this member has been unable to renew leases."""
        self._schedule.pause(now)

    def tick(
        self, now: float, *, revoke: bool = True, checkpoint: bool = True, spared: Callable[[], set[int]] = set
    ) -> Due:
        """Return the revocations and checkpoints that are due; none if this member is not the leader.

        Call it periodically, and again at once while `more` is true. `revoke` and `checkpoint` say whether a
        proposal of that kind may be made now. `spared` returns the leases that must not be revoked yet.
        """
        due = Due(revokes=[], checkpoints=[], more=False)
        if not self.is_leader:
            return due

        self._schedule.advance(now)
        due.more = self._schedule.visit_due(now)
        if revoke and self._schedule.has_expired_leases:
            due.revokes = self._schedule.take_revocations(now, spared())
            for id_ in due.revokes:
                self._revoking.setdefault(id_, [])
        if checkpoint:
            due.checkpoints = self._schedule.take_checkpoints(now, spared=self._clearing)
            self._checkpointing.update([id_ for id_, _ in due.checkpoints])
        return due

    def revocation_failed(self, ids: list[int], error: KvError, may_still_commit: bool, now: float) -> None:
        """Handle a failed proposal to revoke leases, and schedule a retry.

        If the proposal may still commit, further keep-alives for these leases wait for the retry.
        """
        for id_ in ids:
            for outcome in self._revoking.get(id_, ()):
                outcome(error)
            lease = self._leases.get(id_)
            if lease is None or not may_still_commit:
                self._revoking.pop(id_, None)
            else:
                self._revoking[id_] = []
            if lease is not None:
                self._schedule.add(lease, now, earliest=now + RETRY_SECONDS)
