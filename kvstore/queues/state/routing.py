"""Routes each request about tasks or subscriptions to its handler in tasks/commands/ or topics/.

    resolve ids and names --> admit --> handler --> assign waiting tasks to workers

A KvError that is raised means that nothing has changed. A handler returns its error instead if the state may have
changed, so that waiting tasks are still assigned.

The error texts that the handlers store with a task are replicated state. They cannot be reworded, because members of
different versions must compute the same hashes.
"""

from kvstore.auth.table import Identity
from kvstore.common import levels
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import Request
from kvstore.pb.tasks_pb2 import (
    TaskCancelResponse,
    TaskCommand,
)
from kvstore.queues.state.admission import admit
from kvstore.queues.state.tasks.admission.commands import MEMBER_COMMANDS
from kvstore.queues.state.tasks.admission.ids import resolve_names
from kvstore.queues.state.tasks.commands import (
    appends,
    attempts,
    cancellation,
    configuration,
    deletion,
    failures,
    indexing,
    retries,
    submission,
    timers,
    workers,
)
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.topics import dispatch, gaps
from kvstore.queues.state.topics.subscriptions import (
    add_dead_letter,
    check_consumer,
    copy_messages,
    delete_subscription,
    set_subscription,
)
from kvstore.store.state.command import UnknownRequest
from kvstore.store.state.mvcc.group.write_group import WriteGroup
from kvstore.store.state.txn.txn import AppliedResult


async def apply_task_request(
    lifecycle: Lifecycle, group: WriteGroup, request: Request, responds: bool
) -> AppliedResult | KvError:
    """Apply a request. `responds` says whether the body of the response must be built."""
    who = Identity(request.user, request.auth_revision)
    if request.HasField("ack"):
        return attempts.acknowledge(lifecycle, group, request.ack.attempts, who)
    if request.HasField("time"):
        return timers.change_time(lifecycle, group, request.time)

    command = request.task
    now = group.entry_time
    kind = command.WhichOneof("command")
    if kind in MEMBER_COMMANDS:
        _apply_member_command(lifecycle, group, command)
        lifecycle.assign_waiting(now)
        return AppliedResult(group.latest_revision, b"")

    if lifecycle.level >= levels.TASK_INDEX and group.auth.table.refuse_stale(who) is None:
        # Replace the id or name in the command by the stored one. `admit` refuses a stale identity.
        resolve_names(lifecycle.rows, group.auth.table, who.user, command)
    admit(lifecycle, group, command, who)

    # The commands that every task passes through are routed here, which saves them a call.
    body: bytes | KvError | None = None
    if kind == "submit":
        body = await submission.submit(lifecycle, group, command.submit, responds, who.user)
    elif kind == "complete" and command.complete.HasField("checkpoint"):
        body = await appends.apply_append(lifecycle, group, command.complete, responds)
    elif kind == "complete":
        body = await attempts.complete(lifecycle, group, command.complete, responds)
    elif kind == "work":
        if lifecycle.level >= levels.DELIVERY:
            check_consumer(lifecycle.ledger, group, command.work)
        await workers.work(lifecycle, group, command.work, who)
    else:
        body = await _apply_rare_command(lifecycle, group, command, who.user)

    lifecycle.assign_waiting(now)
    if isinstance(body, KvError):
        return body
    return AppliedResult(group.latest_revision, body or b"")


async def _apply_rare_command(
    lifecycle: Lifecycle, group: WriteGroup, command: TaskCommand, user: str
) -> bytes | KvError | None:
    """Apply any other command of a client. Returns the body of the response, if it has one."""
    now = group.entry_time
    kind = command.WhichOneof("command")
    body: bytes | KvError | None = None
    if kind == "fail":
        body = attempts.fail(lifecycle, command.fail, now)
    elif kind == "cancel":
        state = cancellation.cancel(lifecycle, command.cancel, now, user)
        body = TaskCancelResponse(state=state).SerializeToString()
    elif kind == "retry":
        body = retries.retry(lifecycle, command.retry, now, user)
    elif kind == "set_queue":
        configuration.set_queue(lifecycle, command.set_queue, now)
    elif kind == "set_schedule":
        body = configuration.set_schedule(lifecycle, command.set_schedule)
    elif kind == "delete_schedule":
        configuration.delete_schedule(lifecycle, command.delete_schedule)
    elif kind == "set_subscription":
        body = await set_subscription(lifecycle, group, command.set_subscription)
    elif kind == "delete_subscription":
        await delete_subscription(lifecycle, group, command.delete_subscription.name)
        if lifecycle.level >= levels.AGREED_LIMITS:
            # Any later subscription gets a higher id. The member needs this to discard only the older dead letters.
            body = b"%d" % lifecycle.ledger.totals.number
    elif kind == "add_dead_letter":
        add_dead_letter(lifecycle, command.add_dead_letter, now)
    else:
        raise UnknownRequest("unknown task command: upgrade this member")
    return body


def _apply_member_command(lifecycle: Lifecycle, group: WriteGroup, command: TaskCommand) -> None:
    now = group.entry_time
    kind = command.WhichOneof("command")
    if kind == "due":
        timers.fire(lifecycle, group, command.due)
    elif kind == "mark":
        lifecycle.mark = command.mark.id
    elif kind == "feed":
        dispatch.dispatch(lifecycle, command.feed, now)
    elif kind == "checked":
        gaps.apply_checks(lifecycle, group, command.checked, now)
    elif kind == "index":
        indexing.index_more(lifecycle, command.index, now)
    elif kind == "prune":
        deletion.prune(lifecycle, command.prune, now)
    elif kind == "copy":
        copy_messages(lifecycle, group, command.copy)
    elif kind == "start":
        workers.start_with_limits(lifecycle, command.start, now)
    elif kind == "unfit":
        failures.refuse_waiting(lifecycle, command.unfit, now)
