"""The commands that add tasks to a queue or take them back: submit, cancel and retry."""

from typing import Final

from kvstore.errors import Code, KvError
from kvstore.mvcc.transaction import WriteGroup
from kvstore.pb.rpc_pb2 import TxnResponse
from kvstore.pb.tasks_pb2 import (
    CANCELLED,
    DONE,
    FAILED,
    RUNNING,
    TaskCancelRequest,
    TaskCancelResponse,
    TaskRetryRequest,
    TaskSubmitRequest,
    TaskSubmitResponse,
)
from kvstore.state.queues.ids import isolate
from kvstore.state.queues.lifecycle import Lifecycle, new_delivery, unique_row
from kvstore.state.queues.reads import read_end, read_options, read_task
from kvstore.state.queues.subscriptions import (
    is_subscription,
)
from kvstore.state.queues.txns import run_txn, with_txn

NO_TASK: Final = KvError(Code.NOT_FOUND, "kvstore: there is no such task")
NOT_RETRYABLE: Final = KvError(
    Code.FAILED_PRECONDITION, "kvstore: only a task that has failed or was cancelled can be retried"
)


async def submit(tasks: Lifecycle, group: WriteGroup, wanted: TaskSubmitRequest, answer: bool) -> bytes | KvError:
    if tasks.isolates(group):
        isolate(tasks.rows, wanted.tasks)
    if wanted.tasks and tasks.is_known(wanted.tasks[0].id):
        ids = [task.id for task in wanted.tasks]
        return TaskSubmitResponse(ids=ids, repeated=True).SerializeToString()
    if wanted.HasField("txn") and any(map(tasks.unique_key_owner, wanted.tasks)):
        # The task would not be created, so a retry of this request would go unrecognised and write the keys again.
        return TaskSubmitResponse(txn=TxnResponse()).SerializeToString()
    tasks.groups.check(wanted.tasks)
    succeeded, done = await run_txn(group, wanted, answer)
    ids = tasks.create_all(wanted.tasks, group.entry_time) if succeeded else []
    return with_txn(TaskSubmitResponse(ids=ids), done)


def cancel(tasks: Lifecycle, wanted: TaskCancelRequest, now: int) -> bytes:
    id_ = wanted.id
    delivery = tasks.ledger.find(id_)
    if delivery is None:
        end = read_end(tasks.rows, id_)
        if end is not None:
            if end.state == FAILED and is_subscription(read_options(tasks.rows, id_).queue):
                tasks.remove(read_task(tasks.rows, id_), end)
                end.state = CANCELLED
            return TaskCancelResponse(state=end.state).SerializeToString()
        if tasks.groups.left(id_) is None:
            raise NO_TASK.fresh()
        state = tasks.end(new_delivery(read_options(tasks.rows, id_)), CANCELLED, now)
        return TaskCancelResponse(state=state).SerializeToString()
    if delivery.holder or delivery.is_behind:
        delivery.task.is_cancelled = True
        tasks.ledger.write(delivery)
        if delivery.is_behind:
            return TaskCancelResponse(state=CANCELLED).SerializeToString()
        tasks.cancelled.append((delivery.holder, delivery.number))
        return TaskCancelResponse(state=RUNNING).SerializeToString()
    tasks.ledger.withdraw(delivery)
    return TaskCancelResponse(state=tasks.end(delivery, CANCELLED, now)).SerializeToString()


def retry(tasks: Lifecycle, wanted: TaskRetryRequest, now: int) -> None:
    id_ = wanted.id
    end = read_end(tasks.rows, id_)
    if end is None:
        if tasks.is_known(id_):
            return  # the task has already been retried
        raise NO_TASK.fresh()
    if end.state == DONE:
        raise NOT_RETRYABLE.fresh()
    task = read_options(tasks.rows, id_)
    tasks.delete_end(task, end)
    if task.unique_key:
        if tasks.unique_key_owner(task) is None:
            tasks.rows.put(unique_row(task.queue, task.unique_key), id_.encode())
        else:
            task.unique_key = ""  # another task owns the key now, and keeps it
    if tasks.groups.left(id_) is None:
        tasks.offer(task, now, now)
