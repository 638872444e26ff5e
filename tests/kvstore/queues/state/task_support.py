"""A store with helpers for the commands of tasks and consumer groups."""

from pathlib import Path

from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.tasks_pb2 import (
    Delivery,
    Subscription,
    Task,
    TaskCommand,
    TaskCompleteManyRequest,
    TaskCompleteRequest,
    TaskCompleteResponse,
    TaskFailRequest,
    TaskFailResponse,
    TasksDue,
    TaskSetSubscriptionRequest,
    TasksFeed,
    TaskState,
    TaskStatus,
    TaskSubmitRequest,
    TaskSubmitResponse,
    TaskWorkRequest,
)
from kvstore.queues.state.tasks.reads import read_status
from kvstore.queues.state.tasks.timer_rows import MILLISECOND, SECOND, timers_until
from kvstore.store.state.applier import AppliedResult, Result
from tests.kvstore.store.state.support import State

WORKER = 5
MAIL = "kvstore/subscription/mail"


class Cluster:
    """A single store with helpers that apply task commands. `wait` fires timers as the leader's clock would."""

    def __init__(self, path: Path) -> None:
        self.state = State(path)
        self.state.time = 100 * SECOND
        self.assigned: list[Delivery] = []
        self.state.applier.queues.on_events.append(lambda news: self.assigned.extend(news.assigned))

    async def ask(self, **command: object) -> Result:
        (result,) = await self.state.apply(TaskCommand(**command))
        return result

    async def submit(self, *new: Task, txn: pb.TxnRequest | None = None) -> TaskSubmitResponse:
        result = await self.ask(submit=TaskSubmitRequest(tasks=new, txn=txn))
        assert isinstance(result, AppliedResult), result
        return TaskSubmitResponse.FromString(result.body)

    async def work(self, capacity: int = 1, worker: int = WORKER, queues: tuple[str, ...] = ("q",)) -> Result:
        if not self.state.store.has_lease(worker):
            await self.state.apply(pb.LeaseGrantRequest(ID=worker, TTL=10))
        return await self.ask(work=TaskWorkRequest(worker=worker, queues=queues, capacity=capacity))

    async def complete(self, delivery: Delivery, **more: object) -> TaskCompleteResponse | KvError:
        result = await self.ask(complete=TaskCompleteRequest(id=delivery.task_id, token=delivery.number, **more))
        return TaskCompleteResponse.FromString(result.body) if isinstance(result, AppliedResult) else result

    async def fail(self, delivery: Delivery, **more: object) -> TaskState.ValueType | KvError:
        result = await self.ask(fail=TaskFailRequest(id=delivery.task_id, token=delivery.number, error="oh", **more))
        return TaskFailResponse.FromString(result.body).state if isinstance(result, AppliedResult) else result

    async def wait(self, seconds: float) -> None:
        self.state.time += int(seconds * SECOND)
        rows = self.state.store.scan(b"qt", b"q" + timers_until(self.state.time)).rest()
        ledger = self.state.applier.queues.ledger
        due = TasksDue(
            timers=[row[1:] for row, _ in rows], tokens=ledger.overdue(self.state.time), queues=sorted(ledger.queues)
        )
        for _, value in rows:
            if value[:1] == b"s":
                due.next[value[1:].decode()] = self.state.time // MILLISECOND + 10_000
        await self.ask(due=due)

    def status(self, id_: str) -> TaskStatus:
        found = read_status(self.state.store, id_)
        assert found is not None
        return found


def put(key: bytes, value: bytes = b"v") -> pb.TxnRequest:
    return pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=key, value=value))])


def group(*ids: str) -> list[Task]:
    return [Task(id="last", queue="q", waits_for=len(ids)), *[Task(id=id_, queue="q", then="last") for id_ in ids]]


async def feed_of_two(cluster: Cluster) -> TaskCommand:
    """Create a consumer group with a consumer, and return a command that dispatches two changes with the same key."""
    await cluster.ask(set_subscription=TaskSetSubscriptionRequest(subscription=Subscription(name="mail", key=b"k")))
    await cluster.work(5, queues=(MAIL, "q"))
    source = cluster.state.applier.queues.ledger.subscriptions[MAIL]
    changes = [{"place": {"revision": revision}, "order": b"k"} for revision in (2, 3)]
    return TaskCommand(feed=TasksFeed(queue=MAIL, id=source.id, after=source.place, changes=changes))


def ack(*deliveries: Delivery) -> TaskCompleteManyRequest:
    return TaskCompleteManyRequest(
        attempts=[{"id": one.task_id, "token": one.number} for one in deliveries], is_ack=True
    )
