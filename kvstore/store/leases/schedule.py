"""Decides, for one term of a leader, when each lease is due for revocation or for a checkpoint.

Expiry. A new leader does not know how much time the leases that it inherits have left. So each of them gets an election
timeout plus the TTL that the log gives it. Once this leader has renewed a lease, only `lease.expiry` counts.

Checkpoints. The lease of a dead client would thus never expire if leaders changed more often than its TTL. Therefore,
when half the TTL has passed without a keep-alive, the remaining time is written to the log. Live clients renew earlier,
and one that has reached this leader gets at least SILENCE_SECONDS_MIN.
With `periodic_checkpoints` it is also written every five minutes, which matters for leases that last a week.
"""

from collections import deque
from math import ceil
from typing import Final, final

from kvstore.store.leases.wheel import SLOT_SECONDS, Lease, TimerWheel

REVISIT_SECONDS_MAX: Final = 60.0  # between two checks of a lease; bounds how long a revoked lease stays in the wheel
RATE: Final = 1000  # leases revoked per second, as in etcd
REVOKES_MAX: Final = RATE // 2  # maximum number of revocations per proposal
CHECKPOINT_SECONDS: Final = 300  # the interval of periodic checkpoints
# A client that has reached this leader more recently may only be late. A checkpoint would make its keep-alive wait for
# the log, for longer than a short lease has left.
SILENCE_SECONDS_MIN: Final = 10.0
CHECKPOINTS_MAX: Final = 1000  # maximum number of checkpoints per proposal
CHECKPOINT_RETRY_SECONDS: Final = 10.0
VISITS_MAX: Final = 2000  # maximum number of leases checked per tick (about 1 ms of work)
STALL_SECONDS: Final = 1.0  # a longer gap between two ticks means that this process was stalled


@final
class LeaseSchedule:
    """All times are in seconds of one monotonic clock."""

    def __init__(
        self, leases: dict[int, Lease], term: int, now: float, election_timeout: float, periodic_checkpoints: bool
    ) -> None:
        self._leases = leases  # the lessor's table, which is only read here
        self._term = term
        self._election_timeout = election_timeout
        self._periodic_checkpoints = periodic_checkpoints
        self._inherited_ttls_start = now + election_timeout

        # `visit_due` sorts the leases from the wheel into the two queues, which the `take_` methods empty.
        self._wheel = TimerWheel(now)
        self._expired: deque[Lease] = deque()
        self._due_checkpoints: deque[Lease] = deque()

        self.last_tick = now
        self._allowance = 0.0  # revocations that the rate limit permits now
        self._paused_until = now  # nothing is revoked or checkpointed before this time

    def expiry(self, lease: Lease) -> float:
        if lease.term == self._term:
            return lease.expiry
        return max(lease.expiry, self._inherited_ttls_start + lease.logged_ttl)

    def add_all(self) -> None:
        """Schedule an immediate check of every lease."""
        self._wheel.add_due(list(self._leases.values()))

    def add(self, lease: Lease, now: float, earliest: float = 0.0) -> None:
        """Schedule the next check of a lease."""
        expiry = self.expiry(lease)
        ttl_start = expiry - lease.logged_ttl
        checkpoint_at = ttl_start + self._checkpoint_interval(lease)
        check_at = min(expiry, now + REVISIT_SECONDS_MAX, checkpoint_at)
        self._wheel.add(lease, max(check_at, earliest))

    def pause(self, now: float) -> None:
        """Let nothing be revoked or checkpointed for an election timeout."""
        self._paused_until = now + self._election_timeout

    def advance(self, now: float) -> None:
        elapsed = now - self.last_tick
        if elapsed > STALL_SECONDS:
            self.pause(now)  # keep-alives may still be waiting in the sockets
        self._allowance = min(self._allowance + RATE * elapsed, REVOKES_MAX)
        self.last_tick = now
        self._wheel.advance(now)

    def visit_due(self, now: float) -> bool:
        """Check up to VISITS_MAX leases that are due. Returns whether more may be left."""
        for _ in range(VISITS_MAX):
            lease = self._wheel.pop_due()
            if lease is None:
                return False
            if not self._is_revoked(lease):
                self._visit(lease, now)
        return True

    def _visit(self, lease: Lease, now: float) -> None:
        left = self.expiry(lease) - now
        if left <= 0:
            self._expired.append(lease)
        elif self._needs_checkpoint(lease, left):
            self._due_checkpoints.append(lease)
            self.add(lease, now, earliest=now + min(CHECKPOINT_RETRY_SECONDS, left))
        else:
            self.add(lease, now)

    def _is_revoked(self, lease: Lease) -> bool:
        return self._leases.get(lease.id) is not lease  # a new lease may have the same id

    # Revocations

    @property
    def has_expired_leases(self) -> bool:
        return bool(self._expired)

    def take_revocations(self, now: float, spared: set[int]) -> list[int]:
        """Return the ids of as many expired leases as the rate limit permits, except those in `spared`."""
        if now < self._paused_until:
            return []
        ids: list[int] = []
        while self._expired and self._allowance >= 1:
            lease = self._expired.popleft()
            if self._is_revoked(lease):
                continue
            if self.expiry(lease) > now:  # the lease was renewed while it waited for revocation
                self.add(lease, now)
            elif lease.id in spared:
                self.add(lease, now, earliest=now + SLOT_SECONDS)
            else:
                self._allowance -= 1
                ids.append(lease.id)
        return ids

    # Checkpoints

    def take_checkpoints(self, now: float, spared: set[int]) -> list[tuple[int, int]]:
        """Return (id, remaining seconds) of the leases that need a checkpoint, except those in `spared`."""
        if now < self._paused_until:
            return []
        checkpoints: list[tuple[int, int]] = []
        while self._due_checkpoints and len(checkpoints) < CHECKPOINTS_MAX:
            lease = self._due_checkpoints.popleft()
            if lease.id in spared or self._is_revoked(lease):
                continue
            left = self.expiry(lease) - now
            if left > 0 and self._needs_checkpoint(lease, left):
                checkpoints.append((lease.id, ceil(left)))
        return checkpoints

    def _needs_checkpoint(self, lease: Lease, left: float) -> bool:
        elapsed = lease.logged_ttl - left
        return elapsed >= self._checkpoint_interval(lease)

    def _checkpoint_interval(self, lease: Lease) -> float:
        """Return how many seconds may pass after a renewal or checkpoint before the next checkpoint is due."""
        interval = lease.ttl / 2
        if lease.term == self._term:
            interval = max(interval, SILENCE_SECONDS_MIN)
        return min(interval, CHECKPOINT_SECONDS) if self._periodic_checkpoints else interval
