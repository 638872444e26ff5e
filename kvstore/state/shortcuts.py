"""The shortcuts of apply: faster ways to the same state and results as the general path (`Applier._apply_request`).

A shortcut applies only a request that succeeds. It leaves every other request, such as one that its user may not make,
to the general path and changes nothing. So only the general path reports errors, and it never calls a shortcut.

A shortcut stays only if it saves at least 3 % of the members' CPU time on its workload. The table shows the CPU time
for applying one request in the compiled build. The gain is the saved share of the total CPU time of three members.

    shortcut            workload                                without    with   gain
    try_runs            puts, 50 connections                      12 us    8 us    5 %
    try_runs            Kubernetes' updates                       24 us   15 us    3 %
    _put                puts, of which a tenth have an option     25 us   16 us    7 %
    _compare_and_set    puts of keys that must not exist          47 us   22 us   18 %
    _try_single_key     increments                                30 us   16 us   14 %
    _try_submit         submissions, 20 at a time                 91 us   46 us   20 %
    _try_complete       completions, 20 at a time                 59 us   37 us    9 %
    _try_complete       steps of 20 workflows                     59 us   36 us   11 %

A shortcut returns None to leave a request to the general path. `responds` says whether a response must be built.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, TypeAlias

from kvstore.auth.requests import refuse_op, refuse_put, refuse_txn
from kvstore.auth.table import NOBODY, AuthTable, Identity
from kvstore.common.transactions import AnyPut
from kvstore.errors import KvError
from kvstore.mvcc.encoding import RESPONSES_TAG, field
from kvstore.mvcc.entry_cost import SHARE_BYTES
from kvstore.mvcc.schema import LEVEL_TASK_INDEX, LEVEL_WRITES
from kvstore.mvcc.store import READ_AHEAD
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.command_pb2 import Request
from kvstore.pb.keys_pb2 import KeysOp
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import Compare, TxnRequest
from kvstore.pb.tasks_pb2 import Task, TaskCompleteRequest, TaskCompleteResponse, TaskSubmitRequest
from kvstore.state import txn
from kvstore.state.checks import check_op, written_key
from kvstore.state.compares import compares, holds_for_none
from kvstore.state.counters import increment
from kvstore.state.operations import Result
from kvstore.state.origins import encode_author, encode_plain_origin
from kvstore.state.plain_puts import Run, runs_of
from kvstore.state.queue_commands import Tasks
from kvstore.state.receipts import Receipts
from kvstore.state.tasks.admission.ids import id_in_queue
from kvstore.state.tasks.admission.quotas import exceeded_limit
from kvstore.state.tasks.commands import appends, attempts
from kvstore.state.tasks.lifecycle import Lifecycle
from kvstore.state.txn import AppliedResult

# Applies one request by the general path. The arguments are the request, its position in the entry, and whether a
# client waits for the response on this member.
General: TypeAlias = Callable[[Request, int, bool], Awaitable[Result]]

_PAUSE_INTERVAL: Final = 16  # the number of puts between two checks of whether to yield to the event loop
_DELETED_ONE: Final = b"\x10\x01"  # DeleteRangeResponse.deleted = 1
_IDS_TAG: Final = b"\x12"  # the protobuf tag of TaskSubmitResponse.ids
_NO_RESULT: Final = AppliedResult(0, b"")  # for requests whose client is on another member

# -- a whole entry of puts ---------------------------------------------------------------------------


def runs_to_apply(group: WriteGroup, batch: bytes) -> list[Run]:
    """Return the runs of an entry if all its requests are new, and no permission or quota can refuse its puts.

    A run is a series of consecutive puts from one member and user. The list is empty if the entry does not qualify.
    """
    runs = runs_of(batch)
    seen: dict[int, tuple[int, int]] = {}  # the newest (boot, sequence) of each member
    for run in runs:
        newest = seen.get(run.member) or group.seen(run.member)
        is_new = (run.boot, run.sequences[0]) > newest
        if not is_new or _needs_general_path(group, run):
            return []
        seen[run.member] = (run.boot, run.sequences[-1])
    return runs


def _needs_general_path(group: WriteGroup, run: Run) -> bool:
    # `run.last` is a consumer group's dispatch or acknowledgement that follows the puts.
    # At older levels, the general path removes the fields that the level does not have.
    if run.last is not None and group.feature_level < LEVEL_TASK_INDEX:
        return True
    if run.tags and group.feature_level < LEVEL_WRITES:
        return True
    if group.quotas is not None and any(_has_quota(group, key) for key in run.keys):
        return True
    table = group.auth.table
    return table.enabled and not _is_allowed(table, run)


def _is_allowed(table: AuthTable, run: Run) -> bool:
    if any(table.refuse_write(run.who, key) for key in run.keys):
        return False
    return not any(table.refuse_read(run.who, run.keys[at]) for at in run.conditions)


async def try_runs(  # noqa: PLR0912
    group: WriteGroup, runs: list[Run], own: tuple[int, int], receipts: Receipts, general: General, origins: list[bytes]
) -> list[tuple[int, Result]] | None:
    """Apply the runs of `runs_to_apply`, or return None if a put is a repeat. `own` is this member's (id, boot)."""
    tags = [tag for run in runs for tag in receipts.of_user(run.tags, run.who.user)]
    receipt_names = receipts.new_names(tags) if tags else []
    if receipt_names is None:
        return None

    results: list[tuple[int, Result]] = []
    tagged_revisions: list[int] = []  # the revisions of the puts that have an idempotency tag
    position = 0  # the position of the current request in its entry
    budget = group.budget()
    cold_reads = group.store.engine.cold
    for run in runs:
        author = encode_author(run.member, run.who.user)
        is_ours = (run.member, run.boot) == own
        group.user = run.who.user
        revisions: list[int] = []  # not always consecutive, since a put over an expired key first deletes that key
        for index, key in enumerate(run.keys):
            if index % READ_AHEAD == 0:
                if origins:  # no pause is needed before the entry's first write
                    await budget.pause_if_spent()
                if cold_reads.is_active():
                    await cold_reads.warm_for_apply(run.keys[index : index + READ_AHEAD])
                group.read_ahead(run.keys[index : index + READ_AHEAD])

            condition = run.conditions.get(index) if run.conditions else None
            result: Result | None
            if condition is None:
                result = _put(group, key, run.values[index], is_ours)
            else:
                compare = Compare.FromString(condition.compare)
                result = _compare_and_set(group, [compare], key, run.values[index], is_ours)
            if result is not None:
                origins.append(encode_plain_origin(group.revision_varint, position, author))
            else:
                assert condition is not None, "only a failed compare needs the general path"
                result = await general(condition.request(), position, is_ours)

            revisions.append(group.current_revision)
            if is_ours:
                results.append((run.sequences[index], result))
            position += 1
            if position % _PAUSE_INTERVAL == 0 and budget.spent():
                await budget.pause()

        if run.last is not None:  # a consumer group's request that follows the puts
            outcome = await general(run.last, position, is_ours)
            position += 1
            if is_ours:
                results.append((run.sequences[-1], outcome))
            await budget.pause_if_spent()
        tagged_revisions += [revisions[index] for index in run.tagged]
        group.see(run.member, (run.boot, run.sequences[-1]))
    if tags:
        receipts.remember_puts(receipt_names, tags, tagged_revisions)
    return results


# -- one request -------------------------------------------------------------------------------------


def try_request(group: WriteGroup, tasks: Tasks, request: Request, responds: bool) -> AppliedResult | None:
    """Apply a request in at most one revision of its own, or return None. Do not call this while an alarm is active."""
    table = group.auth.table
    who = Identity(request.user, request.auth_revision) if table.enabled else None
    try:
        if request.HasField("put"):
            put = request.put
            is_allowed = who is None or refuse_put(table, who, put) is None
            if is_allowed and _is_plain(group, put):
                return _put(group, put.key, put.value, responds)
        elif request.HasField("task"):
            return _try_task(group, tasks, request, who)
        elif request.HasField("txn"):
            if who is None or refuse_txn(table, who, request.txn) is None:
                return _try_txn(group, request.txn, responds)
        elif request.HasField("keys"):
            op = request.keys
            if who is None or refuse_op(table, who, op) is None:
                return _try_single_key(group, op)
    except KvError:
        pass  # the general path raises the same error
    return None


def _has_quota(group: WriteGroup, key: bytes) -> bool:
    return group.quotas is not None and bool(group.quotas.covering(key))


def _is_plain(group: WriteGroup, put: AnyPut) -> bool:
    """Whether a put has a key, but neither a quota nor any of etcd's options."""
    if put.lease or put.prev_kv or put.ignore_value or put.ignore_lease:
        return False
    key = put.key
    return bool(key) and not _has_quota(group, key)


def _put(group: WriteGroup, key: bytes, value: bytes, responds: bool) -> AppliedResult:
    revision = group.put_plain(key, value)
    return AppliedResult(revision, b"") if responds else _NO_RESULT


def _try_txn(group: WriteGroup, request: TxnRequest, responds: bool) -> AppliedResult | None:
    """Apply a txn that puts or deletes one key if its compares hold, and otherwise only reads."""
    success = request.success
    if len(success) != 1:
        return None
    for failure_op in request.failure:
        if not failure_op.HasField("request_range"):
            return None
        check_op(failure_op, max_nested_ops=None)

    put = success[0].request_put
    if _is_plain(group, put):
        return _compare_and_set(group, request.compare, put.key, put.value, responds)
    delete = success[0].request_delete_range
    if not delete.key or delete.range_end or delete.prev_kv:
        return None
    return _compare_and_set(group, request.compare, delete.key, value=None, responds=responds)


def _compare_and_set(
    group: WriteGroup, conditions: Sequence[Compare], key: bytes, value: bytes | None, responds: bool
) -> AppliedResult | None:
    """Put the key, or delete it if `value` is None, provided that all compares are of single keys and hold."""
    bytes_read = 0
    compared_key = b""
    compared_kv: KeyValue | None = None  # the current KeyValue of `compared_key`
    for compare in conditions:
        compared_key = compare.key
        if not compared_key or compare.range_end:
            return None
        kv = group.get_unexpired(compared_key)
        if kv is None:
            compared_kv = None
            holds = holds_for_none(compare)
        else:
            bytes_read += len(kv)
            if bytes_read > SHARE_BYTES:
                return None  # the general path limits the cost of large reads
            compared_kv = KeyValue.FromString(kv)
            holds = compares(compare, compared_kv)
        if not holds:
            return None

    group.txns += 1
    group.txn_succeeded = True
    body = b""
    if value is not None:
        response_tag = txn.RESPONSE_PUT
        # If the last compare has parsed this key's KeyValue, the put need not parse it again.
        group.put_plain(key, value, compared_kv if compared_key == key else None)
    else:
        response_tag = txn.RESPONSE_DELETE
        group.deletes += 1
        prev = group.get_unexpired(key)
        if prev is not None:
            group.delete(key, prev)
        if group.end_request():  # closes the revision, and returns whether anything has changed
            body = _DELETED_ONE

    if not responds:
        return _NO_RESULT
    response = field(response_tag, txn.nested_header(group.current_revision) + body)
    return AppliedResult(group.current_revision, txn.SUCCEEDED + field(RESPONSES_TAG, response))


def _try_single_key(group: WriteGroup, op: KeysOp) -> AppliedResult | None:
    """Apply an increment, or a put whose only option is a TTL."""
    key = written_key(op)
    is_put = op.HasField("request_put")
    if is_put:
        if not _is_plain(group, op.request_put):
            return None
    elif not key or _has_quota(group, key):
        return None
    if group.expired_until() and group.get_unexpired(key) != group.get_latest(key):
        return None  # the key has expired, and must be deleted first

    check_op(op, max_nested_ops=None)
    if is_put:
        txn.put_key(group, op.request_put)
        body = b""
    else:
        body = increment(group, op.request_increment)
    group.end_request()
    return AppliedResult(group.current_revision, body)


def _try_task(group: WriteGroup, tasks: Tasks, request: Request, who: Identity | None) -> AppliedResult | None:
    """Apply one task's submission or completion, or a workflow step, if it has no txn and no idempotency key."""
    command = request.task
    lifecycle = tasks.lifecycle
    kind = command.WhichOneof("command")
    if kind not in ("submit", "complete") or request.idempotency_tag:
        return None
    message = command.submit if kind == "submit" else command.complete
    if message.HasField("txn") or message.HasField("keys_txn"):
        return None
    new_tasks = message.tasks
    expected_count = 1 if kind == "submit" else 0
    if len(new_tasks) != expected_count:
        return None

    if group.quotas is not None:
        if exceeded_limit(lifecycle, group.quotas, new_tasks) is not None:
            return None
        tasks.admit(group, command, who or NOBODY)
    elif who is not None:
        tasks.admit(group, command, who)

    response: bytes | None = None
    if not isinstance(message, TaskSubmitRequest):
        response = _try_complete(lifecycle, message, group.entry_time)
    elif not message.HasField("part"):  # not a part of a large group
        response = _try_submit(group, lifecycle, new_tasks[0])
    if response is None:
        return None
    lifecycle.assign_waiting(group.entry_time)
    return AppliedResult(group.current_revision, response)


def _try_submit(group: WriteGroup, lifecycle: Lifecycle, task: Task) -> bytes | None:
    """Create a task that is in no group and has no unique key. Returns the encoded response."""
    if task.then or task.waits_for or task.unique_key:
        return None
    # The general path checks the limit on queues, also for the queue of a failure handler.
    if task.queue not in lifecycle.ledger.queues:
        return None
    if lifecycle.level >= LEVEL_TASK_INDEX and task.HasField("on_failure"):
        return None
    # The general path also deals with ids that are taken.
    if lifecycle.has_task(task.id):
        return None
    if lifecycle.isolates_queues(group) and id_in_queue(lifecycle.rows, task.queue, task.id) != task.id:
        return None

    id_ = lifecycle.create(task, group.entry_time)
    return field(_IDS_TAG, id_.encode())


def _try_complete(lifecycle: Lifecycle, request: TaskCompleteRequest, now: int) -> bytes | None:
    """Record a workflow step (a checkpoint), or complete a task. Returns the encoded response."""
    if request.HasField("checkpoint"):
        attempt, head = appends.find_run(lifecycle, request)
        if request.checkpoint.HasField("entry") and appends.is_new(lifecycle, head, request.checkpoint):
            return appends.append(lifecycle, attempt, head, request, now).SerializeToString()
        return None

    if attempts.current_attempt(lifecycle, request.id, request.token) is None:
        return None
    unread_signals = attempts.finish(lifecycle, request, now)
    if not unread_signals:
        return attempts.COMPLETED
    return TaskCompleteResponse(completed=True, unread_signals=unread_signals).SerializeToString()
