"""Turns the start in a SetSubscription request into a revision, and checks that the subscription can start there.

A start is a revision or a time. For a subscription that exists, it is a *seek*, unless the request has `keep`. Such a
request comes from a consumer that connects, and its start applies only the first time.
"""

from typing import Final

from kvstore.common.key_ranges import range_bounds
from kvstore.errors import FUTURE_REVISION, KvError
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.services.tasks.checks import bad_request
from kvstore.queues.state.tasks.tables.consumer_groups import updated
from kvstore.queues.state.tasks.timer_rows import SECOND
from kvstore.queues.state.topics.offsets import stored_offset
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc.history.records import pruned_error, revision_since, skipped_warning, snapshot_warning
from kvstore.store.state.mvcc.history.start import is_future
from kvstore.store.state.mvcc.history.time_corrections import read_offset as read_clock_correction

SKEW_SECONDS: Final = 2  # how far a start time may lie in the future, since the client's clock may be ahead


def resolve_start(replica: Replica, request: pb.TaskSetSubscriptionRequest, existing: Subscription | None) -> None:
    """Set the request's `from_revision`, and validate it. `existing` is the stored definition. Raises KvError."""
    # An ordered subscriber stores its offset in a key. A consumer group's offset is part of its definition.
    has_offset_key = stored_offset(replica.store, request.subscription.name) is not None
    has_definition = existing is not None

    can_resume = has_offset_key if request.subscription.is_ordered else has_definition
    if request.keep and can_resume:
        # Ignore the requested start, which may be pruned by now.
        request.ClearField("from_revision")
        request.from_time = 0
        return

    _check_not_lost_by_restore(replica, request)
    if request.from_time:
        request.from_revision = _revision_since(replica, request.from_time)
    if request.from_revision < 0:
        raise bad_request(f"from_revision cannot be negative, but is {request.from_revision}")
    if is_future(replica.store, request.from_revision):
        raise FUTURE_REVISION.fresh()

    is_seek = not request.keep and (has_definition or has_offset_key)
    if is_seek and request.from_revision > 0:
        _check_not_pruned(replica, updated(existing, request.subscription), request.from_revision)


def _check_not_lost_by_restore(replica: Replica, request: pb.TaskSetSubscriptionRequest) -> None:
    """Refuse a start time that would leave out undated changes, or a revision whose changes a restore has lost."""
    if request.from_time:
        reason = snapshot_warning(replica.store, revision=0, time=request.from_time)
    else:
        reason = skipped_warning(replica.store, request.from_revision - 1)
    if reason:
        raise KvError(FUTURE_REVISION.code, f"kvstore: {reason}")


def _revision_since(replica: Replica, time: int) -> int:
    clock_correction = read_clock_correction(replica.store)
    now = replica.log_time() - clock_correction
    ahead = (time - now) / SECOND
    if ahead > SKEW_SECONDS:
        raise KvError(FUTURE_REVISION.code, f"kvstore: the start lies {ahead:.0f} s in the future")
    return revision_since(replica.store, time)


def _check_not_pruned(replica: Replica, subscription: Subscription, revision: int) -> None:
    store = replica.store
    horizon = 0  # the history of the subscribed keys has been pruned before this revision
    if subscription.key:
        horizon = store.horizon.highest(*range_bounds(subscription.key, subscription.range_end))
    first_needed = max(revision, 2)  # revision 1 is the empty store, and has no change
    if first_needed < max(horizon, store.first_revision):
        raise pruned_error(store, f"revision {revision}", horizon)
