"""The methods of kvstore.v1.Tasks that change something, and so go through the log.

    calls -> parse and prepare -> storage quota -> cost of their txns -> proposals

A call that fails a step gets its error, and the others go on. A request becomes one TaskCommand, except that
CompleteMany becomes one for each of its attempts.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, final

from kvstore.auth.table import NOBODY, Identity
from kvstore.errors import Code, KvError
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.tasks_pb2 import TaskState
from kvstore.queues.services.tasks.checks import (
    check_delete_schedule,
    check_name,
    check_queue_takes_limits,
    check_set_queue,
    check_task_reference,
    prepare_fail,
)
from kvstore.queues.services.tasks.completions import Completions
from kvstore.queues.services.tasks.new_tasks import prepare_schedule
from kvstore.queues.services.tasks.space import admit_to_quota, may_be_under_way
from kvstore.queues.services.tasks.write_requests import (
    prepare_complete,
    prepare_complete_many,
    prepare_submit,
    txns_of,
)
from kvstore.queues.state.tasks.admission.ids import id_to_read
from kvstore.queues.state.tasks.admission.permissions import refuse_reading_task, refuse_writing_queue
from kvstore.queues.state.tasks.reads import read_options, read_status
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.consumer_groups import is_subscription, message_offset
from kvstore.queues.state.tasks.tables.message_copies import has_copy
from kvstore.queues.state.tasks.tables.schedules import read_schedule, stored_name
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.tasks.timer_rows import MILLISECOND
from kvstore.queues.state.topics.gaps import GAP_SUB
from kvstore.queues.timers.cron import first_time
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.interface import RpcServer
from kvstore.store.access import Auth
from kvstore.store.replica import Replica
from kvstore.store.requests.idempotency_tags import idempotency_tag_of, part_tag
from kvstore.store.requests.proposal import Proposal
from kvstore.store.services.calls import parsed
from kvstore.store.services.refusals import encode_refusal
from kvstore.store.services.writes import Writes, request_id_of
from kvstore.store.space.alarms import Alarms
from kvstore.store.space.quota import Quota
from kvstore.store.state.checks import check_txn
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import is_erased
from kvstore.store.state.mvcc.history.time_corrections import read_offset
from kvstore.store.state.mvcc.store import MvccStore


def register_changes(
    rpc: RpcServer, replica: Replica, auth: Auth, tasks: Tasks, alarms: Alarms, quota: Quota, writes: Writes
) -> None:
    def add(name: str, command_field: str, message: Any, prepare: Callable[[Any], None]) -> None:
        method = ChangeMethod(replica, auth, tasks, alarms, quota, writes, command_field, message.FromString, prepare)
        rpc.add_calls(f"/kvstore.v1.Tasks/{name}", method.handle_after_barrier if name == "Retry" else method.handle)

    max_ops = replica.config.max_txn_ops
    add("Submit", "submit", pb.TaskSubmitRequest, partial(prepare_submit, max_ops))
    add("Complete", "complete", pb.TaskCompleteRequest, partial(prepare_complete, max_ops))
    add("CompleteMany", "complete", pb.TaskCompleteManyRequest, partial(prepare_complete_many, max_ops))
    add("Fail", "fail", pb.TaskFailRequest, prepare_fail)
    add("Cancel", "cancel", pb.TaskCancelRequest, check_task_reference)
    add("Retry", "retry", pb.TaskRetryRequest, check_task_reference)
    add("SetQueue", "set_queue", pb.TaskSetQueueRequest, check_set_queue)
    add("SetSchedule", "set_schedule", pb.TaskSetScheduleRequest, partial(_prepare_set_schedule, replica))
    add("DeleteSchedule", "delete_schedule", pb.TaskDeleteScheduleRequest, check_delete_schedule)


@final
class ChangeMethod:
    """Handles the calls of one method, such as Submit. A `request` is that method's protobuf message.

    CompleteMany makes several commands. Retry and SetQueue are first checked against this member's state.
    """

    def __init__(
        self,
        replica: Replica,
        auth: Auth,
        tasks: Tasks,
        alarms: Alarms,
        quota: Quota,
        writes: Writes,
        command_field: str,
        parse: Callable[[bytes], Any],
        prepare: Callable[[Any], None],
    ) -> None:
        self._replica = replica
        self._auth = auth
        self._tasks = tasks
        self._alarms = alarms
        self._quota = quota
        self._writes = writes
        self._command_field = command_field  # the field of TaskCommand that carries the request
        self._parse = parse
        self._prepare = prepare  # validates a request and fills in its defaults, or raises KvError

    def handle_after_barrier(self, calls: list[Call]) -> None:
        """Handle calls that a stale state could refuse, or let through, wrongly."""

        def done(error: KvError | None) -> None:
            if error is None:
                self.handle(calls)
            else:
                for call in calls:
                    call.fail(error)

        self._replica.when_linearizable(done)

    def handle(self, calls: list[Call]) -> None:
        valid = parsed(calls, self._parse, self._prepare)
        fitting = admit_to_quota(self._replica, self._alarms, self._quota, valid, self._commands_of)

        limits = self._writes.limits
        ready: list[tuple[Call, Any]] = []
        for call, request in fitting:
            txns = txns_of(request)
            if not txns:
                ready.append((call, request))
                continue

            # The txns are known to be valid. `check_txn` also tells whether one may read much.
            is_costly = any(check_txn(txn, max_ops=None) for txn in txns)
            if not limits.check_or_fail(call, txns):
                continue
            if is_costly:  # it is proposed alone, once its cost has been measured
                limits.propose_if_affordable(call, txns, partial(self._propose, [(call, request)]))
            else:
                ready.append((call, request))
        self._propose(ready)

    def _commands_of(self, request: Any) -> list[pb.TaskCommand]:
        if isinstance(request, pb.TaskCompleteManyRequest):
            return [pb.TaskCommand(complete=attempt) for attempt in request.attempts]
        return [pb.TaskCommand(**{self._command_field: request})]

    def _propose(self, admitted: list[tuple[Call, Any]]) -> None:
        replica = self._replica
        proposals: list[Proposal] = []
        for call, request in admitted:
            try:
                who = self._auth.identify(call) if replica.store.auth.enabled else NOBODY
                if isinstance(request, pb.TaskCompleteManyRequest):
                    proposals += self._completion_proposals(call, request, who)
                else:
                    proposals.append(self._single_proposal(call, request, who))
            except KvError as error:
                call.fail(error)
        if proposals:
            replica.propose(proposals)

    def _single_proposal(self, call: Call, request: Any, who: Identity) -> Proposal:
        store = self._replica.store
        request_id = request_id_of(call)
        done = partial(self._writes.respond, call)
        tag = idempotency_tag_of(call, self._command_field.encode(), call.request)
        try:
            if self._command_field == "retry":
                _check_redeliverable(store, who, request.id)
                _check_has_stopped(self._replica, self._tasks, who, request)
            elif self._command_field == "set_queue":
                check_queue_takes_limits(self._tasks.ledger, request)
        except KvError as error:
            return Proposal(Op.REFUSAL, encode_refusal(error, tag), done, who.user, who.revision, tag=tag)

        if self._command_field == "submit" and request.is_under_way:
            request.is_under_way = may_be_under_way(self._replica, self._tasks, request, who)
        [command] = self._commands_of(request)
        return Proposal(Op.TASK, command.SerializeToString(), done, who.user, who.revision, request_id, tag)

    def _completion_proposals(self, call: Call, request: pb.TaskCompleteManyRequest, who: Identity) -> list[Proposal]:
        request_id = request_id_of(call)
        done = partial(self._writes.respond, call)
        # Plain acknowledgements stay one request. They need no tag: the first copy ends all their attempts, and their
        # response has no outcomes.
        if request.is_ack:
            return [Proposal(Op.ACK, call.request, done, who.user, who.revision)]

        commands = self._commands_of(request)

        # Fencing tokens cannot replace the tags, because a failed compare or a checkpoint leaves its attempt open.
        call_tag = idempotency_tag_of(call, b"many_completions", call.request)
        completions = Completions(len(commands), done, has_key=bool(call_tag))
        proposals = []
        for position, command in enumerate(commands):
            raw = command.SerializeToString()
            answer = partial(completions.answer, position)
            tag = part_tag(call_tag, position)
            proposals.append(Proposal(Op.TASK, raw, answer, who.user, who.revision, request_id, tag))
        return proposals


def _prepare_set_schedule(replica: Replica, request: pb.TaskSetScheduleRequest) -> None:
    """Validate the schedule and fill in the time of its next run. Raises KvError."""
    schedule = request.schedule
    prepare_schedule(schedule)
    if request.owner:
        check_name("the name of an app", request.owner)

    replaced = _replaced_schedule(replica.store, schedule)
    now = replica.log_time()
    offset = read_offset(replica.store)  # how far the log's time is ahead of the cluster's
    schedule.next_ms = first_time(schedule, replaced, now // MILLISECOND, offset // MILLISECOND)


def _replaced_schedule(store: MvccStore, schedule: pb.TaskSchedule) -> pb.TaskSchedule | None:
    """Return the stored schedule that this one replaces, or None if it is new."""
    rows = TaskRows(store)
    # A schedule is stored under its name and queue if another queue had taken the name, and else under its name alone.
    stored = read_schedule(rows, stored_name(schedule.name, schedule.task.queue))
    if stored is None:
        stored = read_schedule(rows, schedule.name)
    is_of_other_queue = stored is not None and stored.task.queue != schedule.task.queue
    if is_of_other_queue and store.auth.enabled:
        return None  # the stored schedule may belong to another team
    return stored


def _check_has_stopped(replica: Replica, tasks: Tasks, who: Identity, request: pb.TaskRetryRequest) -> None:
    """Raise KvError if the task is cancelled, but still holds its key. Apply would ignore the retry without a word."""
    store = replica.store
    try:
        task_id = request.id if request.is_exact else id_to_read(store, who, request.id)
    except KvError:
        return  # apply looks the id up again, in a state that cannot be stale
    rows = TaskRows(store)
    delivery = tasks.ledger.read(rows, task_id)
    if delivery is None or not delivery.task.is_cancelled:
        return
    task = read_options(rows, task_id)
    may_retry = refuse_writing_queue(store.auth, who, task.queue) is None
    if may_retry and (task.key or task.debounce):
        raise KvError(Code.FAILED_PRECONDITION, "kvstore: the task is still stopping; retry it once it is cancelled")


def _check_redeliverable(store: MvccStore, who: Identity, task_id: str) -> None:
    """Raise KvError if the task is a dead letter (a subscription's failed message) that the history no longer has."""
    status = read_status(store, task_id)
    if status is None or status.state != TaskState.FAILED:
        return
    offset = message_offset(task_id)
    if offset is None or not is_subscription(status.task.queue):
        return
    revision, sub = offset  # `sub` is the position of the change within its revision
    if sub == GAP_SUB:
        return  # this dead letter reports a range of pruned messages, and has no message of its own
    may_read = refuse_reading_task(store.auth, who, status.task, store) is None
    if not may_read:
        return  # apply checks this user's permissions; the error below would reveal that the dead letter exists

    event = store.get(schema.event_row(revision, sub))
    is_lost = not has_copy(TaskRows(store), task_id) if event is None else is_erased(event)
    if is_lost:
        raise KvError(Code.FAILED_PRECONDITION, "kvstore: the message was pruned or erased; discard its dead letter")
