"""What happens on a worker's stream: the worker registers, sends heartbeats, and disconnects.

A worker's id is its lease. When the lease expires or is revoked, the worker's attempts are lost (losses.py). A worker
names each of its attempts by a fencing token, and the ledger's record of an attempt is a Delivery.

`register_worker` also updates a worker that exists, and never changes an owner that it has.
"""

from collections.abc import Sequence

from kvstore import errors
from kvstore.auth.table import Identity
from kvstore.common import levels
from kvstore.pb.tasks_pb2 import TaskBeat, TasksStart, TaskWorkRequest
from kvstore.queues.state.tasks.commands.losses import end_lost_attempt
from kvstore.queues.state.tasks.ledger.deliveries import NO_TIMEOUT
from kvstore.queues.state.tasks.ledger.workers import record_start, register_worker, remove_worker
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.store.state.mvcc.group.write_group import WriteGroup


async def work(lifecycle: Lifecycle, group: WriteGroup, request: TaskWorkRequest, who: Identity) -> None:
    """Apply what has happened on a worker's stream: a heartbeat, its closing, or a registration."""
    if request.is_beat:
        _heartbeat(lifecycle, request, group.entry_time)
    elif request.is_closed:
        await _stream_closed(lifecycle, group, request)
    else:
        _register(lifecycle, group, request, who)


def _heartbeat(lifecycle: Lifecycle, request: TaskWorkRequest, now: int) -> None:
    _store_progress(lifecycle, request.beats)
    for token in request.starting:
        record_start(lifecycle.ledger, token, now)
    if lifecycle.level >= levels.TRANSACTIONS:  # newer_fields.py strips `stalled` only if it is packed
        _stop_run_timeouts(lifecycle, request.stalled)


def start_with_limits(lifecycle: Lifecycle, command: TasksStart, now: int) -> None:
    if lifecycle.level < levels.WORKER_CODE:
        return
    for limits in command.attempts:
        delivery = lifecycle.ledger.running.get(limits.token)
        if delivery is not None and delivery.awaits_start:
            delivery.task.limits.CopyFrom(limits)
            record_start(lifecycle.ledger, limits.token, now)


def _register(lifecycle: Lifecycle, group: WriteGroup, request: TaskWorkRequest, who: Identity) -> None:
    if not group.has_lease(request.worker):
        raise errors.LEASE_NOT_FOUND.fresh()

    queues = tuple(dict.fromkeys(request.queues))
    worker = lifecycle.ledger.workers.get(request.worker)
    if worker is not None and not queues:  # an update that names no queues keeps them
        queues = worker.queues
    owner = who.user if lifecycle.isolates_queues(group) else ""  # "" means no owner
    register_worker(lifecycle.ledger, request.worker, queues, request.capacity, request.stream, owner)

    # A worker may promise to report when it starts an attempt. Only its own registration changes that promise.
    reports_starts = request.reports_starts and lifecycle.level >= levels.DELIVERY
    lifecycle.ledger.workers[request.worker].row.reports_starts = reports_starts


async def _stream_closed(lifecycle: Lifecycle, group: WriteGroup, request: TaskWorkRequest) -> None:
    worker = lifecycle.ledger.workers.get(request.worker)
    # Ignore the close if the worker has since registered on another stream, perhaps at another member.
    if worker is None or worker.row.stream != request.stream:
        return
    # Unless its member has declared it gone, the worker may reconnect. It keeps its attempts, but gets no new ones.
    if request.is_gone:
        await _dismiss(lifecycle, group, request.worker)
    else:
        register_worker(lifecycle.ledger, request.worker, worker.queues, capacity=0, stream=request.stream)


async def _dismiss(lifecycle: Lifecycle, group: WriteGroup, lease: int) -> None:
    """End the attempts of a worker whose lease lives on."""
    row = lifecycle.ledger.workers[lease].row
    await end_lost_attempts(lifecycle, group, lease)
    if row.user:  # re-register without queues, so that the lease keeps its owner until it expires
        register_worker(lifecycle.ledger, lease, (), capacity=0, stream=row.stream, user=row.user)


async def dismiss_all(lifecycle: Lifecycle, group: WriteGroup) -> None:
    """End every attempt, as if all workers were gone. Works in time slices."""
    workers = sorted(lifecycle.ledger.workers.items())
    budget = group.budget()
    for lease, worker in workers:  # first, or a task would pass from one to the next, and count each as a loss
        register_worker(lifecycle.ledger, lease, worker.queues, capacity=0, stream=worker.row.stream)
        await budget.pause_if_spent()
    for lease, _ in workers:
        await _dismiss(lifecycle, group, lease)
        await budget.pause_if_spent()


def _store_progress(lifecycle: Lifecycle, beats: Sequence[TaskBeat]) -> None:
    for beat in beats:
        delivery = lifecycle.ledger.running.get(beat.token)
        if delivery is not None:
            delivery.task.progress = beat.progress
            lifecycle.ledger.write(delivery)


def _stop_run_timeouts(lifecycle: Lifecycle, tokens: Sequence[int]) -> None:
    """Cancel the run timeouts of attempts that are waiting for the cluster. Their workers enforce the timeouts."""
    for token in tokens:
        delivery = lifecycle.ledger.running.get(token)
        if delivery is not None:
            delivery.due_time = NO_TIMEOUT  # `due_time` is the attempt's deadline
            lifecycle.ledger.write(delivery)


async def end_lost_attempts(lifecycle: Lifecycle, group: WriteGroup, lease: int) -> None:
    """Remove a worker that is gone or has lost its lease, and end its attempts. Works in time slices."""
    if lease in lifecycle.ledger.workers:
        budget = group.budget()
        reports_starts = lifecycle.ledger.workers[lease].row.reports_starts
        for delivery in remove_worker(lifecycle.ledger, lease):
            end_lost_attempt(lifecycle, delivery, reports_starts, group.entry_time)
            await budget.pause_if_spent()
        lifecycle.assign_waiting(group.entry_time)
