"""Keeps queues and topics from filling the store, so that a *reserve* is left for keys, locks and acknowledgements.

A request that adds to a queue or a topic is refused if it would fill the store beyond a share of its quota. Work that
is under way may go further than new work, which gives it room to finish. A *tenant* is a team's queues together, or any
other queue alone. A tenant with a large part of the store (tenants.py) is stopped first, so that it cannot stop others.

For example, in a store that is 92 % full, a large tenant can store results but submit no tasks. Others can do both.
A topic is large by the keys that it keeps (topic_keys.py). Results that a client keeps in keys belong to no tenant.

However full the store is, a message is refused while its topic has too many unread ones (subscription_holds.py).

The store's quota is a setting, so each member checks its own clients' requests before it proposes them. It counts those
that are still in flight, since otherwise a burst would be admitted before any of it is stored.

A result of up to 8 bytes, such as `None`, is an acknowledgement. The room for a task's failure handler counts in the
store's size while the task is unfinished.

While requests are refused, a worker sends its outcome again until there is room, and serves its other queues. A
workflow run waits at its step and keeps its slot, and a consumer waits in `failed`. Consumer groups get only as many
messages as their consumers are about to take, and none while 50 wait for a retry. The member logs its largest queues
once a minute.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import AnyStr, Final, NamedTuple, final

import structlog
from google.protobuf.message import DecodeError

from kvstore.auth.table import Identity
from kvstore.common.queues.topics import topic_prefix
from kvstore.common.reserved import SUBSCRIPTION_QUEUE, TOPIC_KEYS
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import Request
from kvstore.queues.space import refusals
from kvstore.queues.space.demand import Demand, demand_of
from kvstore.queues.space.refusals import NO_LARGE_TENANT, Cause
from kvstore.queues.space.tenants import is_large, large_bytes, own_limits
from kvstore.queues.state.tasks.admission.permissions import is_job_queue, refuse_command
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.replica import Replica
from kvstore.store.requests.proposal import Proposal
from kvstore.store.space.agreement import LimitAgreement
from kvstore.store.space.fullness import CROWDED_SHARE
from kvstore.store.space.quota import Quota
from kvstore.store.state.applier import Result
from kvstore.store.state.command import Op
from kvstore.store.state.subscribed_keys import may_read

log = structlog.get_logger(__name__)


class Shares(NamedTuple):
    """How much of the store's quota may be in use after a request."""

    new_work: float
    under_way: float

    def for_demand(self, demand: Demand) -> float:
        return self.new_work if demand.is_new_work else self.under_way


LARGE_TENANT_SHARES: Final = Shares(new_work=CROWDED_SHARE, under_way=0.93)
SMALL_TENANT_SHARES: Final = Shares(new_work=0.95, under_way=0.98)
LOG_SECONDS: Final = 60.0
SEARCH_SECONDS: Final = 1.0


@final
class _InFlight:
    """The sum of the demands that have been admitted and have no result yet."""

    def __init__(self, quota: Quota) -> None:
        self._quota = quota  # which keeps the total
        self.queues: Counter[str] = Counter()  # bytes, by queue
        self.messages: Counter[bytes] = Counter()  # bytes, by the message's key

    def count_until_done(self, proposal: Proposal, demand: Demand) -> None:
        self._quota.in_flight_bytes += demand.size
        self.queues.update(demand.queues)
        self.messages.update(demand.messages)
        proposal.done = partial(self._release, demand, proposal.done)

    def _release(self, demand: Demand, done: Callable[[Result], None], result: Result) -> None:
        self._quota.in_flight_bytes -= demand.size
        _subtract(self.queues, demand.queues)
        _subtract(self.messages, demand.messages)
        done(result)


def _subtract[AnyStr: (bytes, str)](totals: Counter[AnyStr], sizes: Counter[AnyStr]) -> None:
    """Do what `totals -= sizes` does, but visit only the totals that change."""
    for name, size in sizes.items():
        totals[name] -= size
        if not totals[name]:
            del totals[name]


@final
class Reserve:
    """Admits or refuses this member's proposals while its store is nearly full."""

    def __init__(self, replica: Replica, tasks: Tasks, limits: LimitAgreement, quota: Quota) -> None:
        self._replica = replica
        self._tasks = tasks
        self._limits = limits
        self._quota = quota
        self._in_flight = _InFlight(quota)
        self._log_at = 0.0
        self._search_at = 0.0
        self._largest = NO_LARGE_TENANT
        self.refusals = 0  # since this member started, for /metrics

    def admit(self, proposals: list[Proposal]) -> list[Proposal]:
        """Return the proposals that leave the reserve free, and refuse the others."""
        if self._quota.has_alarm:
            # No reserve is left to protect. The NOSPACE alarm already refuses everything but the requests that drain
            # queues.
            return proposals
        return [proposal for proposal in proposals if self._admit_or_refuse(proposal)]

    def has_room(self, queue: str, size: int, planned: int) -> bool:
        """Whether the queue may get a new task of this size, after `planned` bytes that are not in flight yet."""
        demand = Demand(other_bytes=planned, is_new_work=True)
        demand.queues[queue] = size
        return self._lack_of_space(demand) is None

    def _admit_or_refuse(self, proposal: Proposal) -> bool:
        """Count the proposal as in flight and return True, or fail it and return False."""
        # Ordinary writes need not be decoded: a search of the encoded request shows that they name no topic key.
        if proposal.op not in (Op.TASK, Op.KEYS) and TOPIC_KEYS not in proposal.raw:
            return True
        try:
            request = proposal.decode()
        except DecodeError:
            return True  # apply reports a malformed request

        demand = self._net_demand(request)
        # The queues of built-in jobs are exempt, so that a nearly full store still runs backups.
        is_exempt = not (demand.messages or demand.stores_results) and all(map(is_job_queue, demand.queues))
        cause = None if is_exempt else self._full_topic(demand) or self._lack_of_space(demand)
        if cause is None or self._was_applied_before(proposal):
            self._in_flight.count_until_done(proposal, demand)
            return True

        self._note_refusal(cause)
        error = None if demand.is_report else self._permission_error(request)
        proposal.done(error or refusals.error_for(cause, demand, self._replica.store.auth, request.user))
        return False

    def _net_demand(self, request: Request) -> Demand:
        """Return what the request adds. A message replaces one in flight with its key, so only its growth counts."""
        demand = demand_of(request, self._replica.store, self._tasks.lifecycle)
        for key, size in demand.messages.items():
            demand.messages[key] = max(size - self._in_flight.messages[key], 0)
        return demand

    def _permission_error(self, request: Request) -> KvError | None:
        """Check a submission's permissions, since the refusal would reveal the ids and sizes of others' queues."""
        store = self._replica.store
        if not (store.auth.enabled and request.task.HasField("submit")):
            return None
        identity = Identity(request.user, request.auth_revision)
        return refuse_command(store.auth, identity, request.task, TaskRows(store), self._tasks.ledger)

    def _was_applied_before(self, proposal: Proposal) -> bool:
        """Whether a request with this idempotency key has been applied before, so that this one adds nothing."""
        tag = proposal.idempotency_tag
        return bool(tag) and self._replica.receipts.has_receipt(tag, proposal.user)

    def _full_topic(self, demand: Demand) -> Cause | None:
        """Return why a message is refused for its topic's unread ones.

        An acknowledgement is refused only for a backlog that is larger than its own. So the largest one can always be
        drained, and subscriptions that publish to each other's topics cannot all wait.
        """
        topics = sorted(filter(None, {topic_prefix(key) for key in demand.messages}))
        for full in self._replica.store.history.backlogged if topics else ():
            queue = SUBSCRIPTION_QUEUE + full.subscription
            if demand.subscription and (queue == demand.subscription or not full.delays_acks):
                return None
            subscription = self._tasks.ledger.subscriptions.get(queue)
            if subscription is None:
                continue
            for topic in topics:
                if full.prefix in (topic, b"") and may_read(subscription, topic):
                    return refusals.unread_messages(topic, full.subscription)
        return None

    def _lack_of_space(self, demand: Demand) -> Cause | None:
        """Return why the demand is refused, or None if there is room for it."""
        if self._quota.fits(demand.size, LARGE_TENANT_SHARES.for_demand(demand)):
            return None  # there is room for every tenant

        store = self._replica.store
        for queue, size in demand.queues.items():
            added_bytes = size + self._in_flight.queues[queue]
            if is_large(self._replica, self._tasks, self._quota.limit_bytes, queue, added_bytes):
                return refusals.large_queue(queue, is_above_quota=own_limits(store, queue) > 0)
        for topic in store.history.large:
            if any(key.startswith(topic.prefix) for key in demand.messages):
                return refusals.large_topic(topic.prefix)

        if self._quota.fits(demand.size, SMALL_TENANT_SHARES.for_demand(demand)):
            return None  # only small tenants are involved, and there is still room for those
        return self._largest_tenant()

    def _largest_tenant(self) -> Cause:
        """Return who is at fault when a small tenant is refused. The search reads all queues, so it is rarely made."""
        if self._replica.now() >= self._search_at:
            self._search_at = self._replica.now() + SEARCH_SECONDS
            stored = self._tasks.ledger.usage.stored
            queue = max(stored, key=stored.__getitem__, default="")
            large_topics = self._replica.store.history.large
            if stored.get(queue, 0) > large_bytes(self._quota.limit_bytes):
                self._largest = refusals.large_queue(queue)
            else:
                self._largest = refusals.large_topic(large_topics[0].prefix) if large_topics else NO_LARGE_TENANT
        return self._largest

    def _note_refusal(self, cause: Cause) -> None:
        self.refusals += 1
        if self._replica.now() < self._log_at:
            return
        self._log_at = self._replica.now() + LOG_SECONDS
        limits = self._limits.agreed()
        log.warning(
            "refusing tasks or messages for lack of space",
            cause=cause.text,
            used_bytes=self._quota.used_bytes,
            quota_bytes=self._quota.limit_bytes,
            cluster_quota_bytes=limits.quota_bytes if limits else "not agreed",
            largest_queues=dict(Counter(self._tasks.ledger.usage.stored).most_common(3)),
        )
