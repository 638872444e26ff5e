"""Keeps queues and topics out of the last of the store, so that keys, locks and acknowledgements still work.

A request that adds to a queue or a topic is refused if it would fill the store beyond a share of its quota. Work that
is under way may go further than new work, so that a full queue can drain. A *large* holder (holders.py) is stopped
before all others, so that it cannot stop them. It has more than a tenth of the store, and more than its own limits.

The store's quota is a setting, so each member checks its own clients' requests before it proposes them. It counts those
that are still in flight, since otherwise a burst would pass whole.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, final

import structlog
from google.protobuf.message import DecodeError

from kvstore.common.reserved import QUEUE_KEYS, TOPIC_KEYS
from kvstore.errors import NO_SPACE, KvError, quota_exceeded, rate_limited
from kvstore.server.replica import Replica
from kvstore.server.requests.batcher import WAITING_BYTES_MAX
from kvstore.server.requests.proposal import Proposal
from kvstore.server.space.demand import Demand, demand_of
from kvstore.server.space.holders import team_quota
from kvstore.server.space.quota import Quota
from kvstore.state.applier import Result
from kvstore.state.command import Op
from kvstore.state.prefix_quotas import RETRY_MS
from kvstore.state.tasks.permissions import is_job_queue

log = structlog.get_logger(__name__)


class Shares(NamedTuple):
    """How much of the store's quota may be in use after a request."""

    new_work: float
    under_way: float


LARGE_HOLDERS: Final = Shares(new_work=0.90, under_way=0.93)
ALL_HOLDERS: Final = Shares(new_work=0.95, under_way=0.98)
LARGE_SHARE: Final = 0.1
LOG_SECONDS: Final = 60.0

_REMEDY: Final = "delete tasks or dead letters, or raise quota-backend-bytes"
# Workers and consumers of every release wait after this error, and keep the outcome that they want to report.
WAIT: Final = rate_limited(f"the store is nearly full; {_REMEDY}", RETRY_MS)
ABOVE_QUOTA: Final = quota_exceeded(f"the store is nearly full, and the queue stores more than its quota; {_REMEDY}")


@final
class Reserve:
    def __init__(self, replica: Replica, quota: Quota) -> None:
        self._replica = replica
        self._quota = quota
        self._in_flight = Demand()
        self._in_flight_bytes = 0
        self._log_at = 0.0
        self.refusals = 0  # since this member started, for /metrics

    @property
    def is_near(self) -> bool:
        """Whether the requests in flight could reach the reserve. Only then must proposals pass through `admit`."""
        limit = LARGE_HOLDERS.new_work * self._quota.flag
        return 0 < limit < self._quota.used_bytes + WAITING_BYTES_MAX

    def admit(self, proposals: list[Proposal]) -> list[Proposal]:
        """Return the proposals that leave the reserve free, and refuse the others."""
        if self._quota.has_alarm:
            return proposals  # the reserve is gone, and the alarm lets through only what drains the queues
        return [proposal for proposal in proposals if self._admit(proposal)]

    def has_room(self, queues: Counter[str]) -> bool:
        """Whether the queues may get new tasks of these sizes."""
        return not self.is_near or self._refusal(Demand(queues, is_new_work=True)) is None

    def _admit(self, proposal: Proposal) -> bool:
        if proposal.op not in (Op.TASK, Op.KEYS) and TOPIC_KEYS not in proposal.raw:
            return True
        try:
            demand = demand_of(proposal.decode(), self._replica.store, self._replica.tasks.lifecycle)
        except DecodeError:
            return True  # apply reports a malformed request
        if all(map(is_job_queue, demand.queues)) and not demand.messages:
            return True  # a nearly full store still runs backups
        # A message replaces the one with its key, so a key counts once however many of its messages are in flight.
        demand.messages = {key: size for key, size in demand.messages.items() if key not in self._in_flight.messages}
        refusal = self._refusal(demand)
        if refusal is None or self._is_repeat(proposal):
            self._begin(demand)
            proposal.done = partial(self._end, demand, proposal.done)
            return True
        self._note_refusal()
        proposal.done(WAIT if demand.is_report else refusal)
        return False

    def _is_repeat(self, proposal: Proposal) -> bool:
        tag = proposal.idempotency_tag
        return bool(tag) and self._replica.receipts.has_receipt(tag, proposal.user)

    def _refusal(self, demand: Demand) -> KvError | None:
        if self._fits(demand, LARGE_HOLDERS):
            return None
        for queue, size in demand.queues.items():
            stored, limits = self._holder_bytes(queue)
            if stored + size > max(limits, LARGE_SHARE * self._quota.flag):
                return ABOVE_QUOTA if limits else NO_SPACE
        return None if self._fits(demand, ALL_HOLDERS) else NO_SPACE

    def _fits(self, demand: Demand, shares: Shares) -> bool:
        share = shares.new_work if demand.is_new_work else shares.under_way
        return self._quota.used_bytes + self._in_flight_bytes + demand.size <= share * self._quota.flag

    def _holder_bytes(self, queue: str) -> tuple[int, int]:
        """Return what the queue's holder stores, and what its own limits allow, which is 0 if it has none."""
        usage = self._replica.tasks.ledger.usage
        in_flight = self._in_flight.queues[queue]
        quota = team_quota(self._replica.store.quotas, queue)
        if quota is None:
            return usage.stored.get(queue, 0) + in_flight, 0
        stored = usage.under(quota.prefix.removeprefix(QUEUE_KEYS))
        return stored + in_flight, quota.max_bytes + quota.max_finished_bytes

    def _begin(self, demand: Demand) -> None:
        self._in_flight_bytes += demand.size
        self._in_flight.queues.update(demand.queues)
        self._in_flight.messages.update(demand.messages)

    def _end(self, demand: Demand, done: Callable[[Result], None], result: Result) -> None:
        self._in_flight_bytes -= demand.size
        for queue, size in demand.queues.items():
            self._in_flight.queues[queue] -= size
            if not self._in_flight.queues[queue]:
                del self._in_flight.queues[queue]
        for key in demand.messages:
            del self._in_flight.messages[key]
        done(result)

    def _note_refusal(self) -> None:
        self.refusals += 1
        if self._replica.now() < self._log_at:
            return
        self._log_at = self._replica.now() + LOG_SECONDS
        log.warning(
            "refusing tasks or messages because the store is nearly full",
            used_bytes=self._quota.used_bytes,
            quota_bytes=self._quota.flag,
            largest_queues=dict(Counter(self._replica.tasks.ledger.usage.stored).most_common(3)),
            what_to_do=_REMEDY,
        )
