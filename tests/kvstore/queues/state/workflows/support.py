"""A store with helpers for the commands of workflow runs. It keeps its log, so that other members can replay it."""

from pathlib import Path
from typing import Any

from google.protobuf.message import Message

from kvstore.common.memory_budget import ResponseBudget
from kvstore.errors import KvError
from kvstore.pb.keys_pb2 import KeysOp, KeysTxnRequest
from kvstore.pb.tasks_pb2 import (
    Delivery,
    JournalEntry,
    JournalHead,
    Task,
    TaskCancelResponse,
    TaskCommand,
    TaskCompleteResponse,
    TaskSubmitResponse,
)
from kvstore.queues.state.tasks.ledger.storage import all_rows
from kvstore.queues.state.tasks.rows import TaskRows
from kvstore.queues.state.tasks.tables.journals import HEADS, read_entries, read_head
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.tasks.timer_rows import MILLISECOND
from kvstore.queues.state.tasks.totals import count_totals
from kvstore.store.state.applier import AppliedResult, Applier, Result
from kvstore.store.state.command import encode_batch, encode_request
from kvstore.store.state.mvcc.store import MvccStore, StoreOptions
from tests.kvstore.queues.state.task_index import assert_index_matches
from tests.kvstore.queues.state.task_support import Cluster
from tests.kvstore.store.state.auth_support import op_of
from tests.kvstore.store.state.support import MEMBER, Entry, State, state_hash

Kind = JournalEntry
DAY = 24 * 3600
NEVER_TRUE = [{"key": b"missing", "target": "VERSION", "version": 7}]


def run(id_: str = "r", queue: str = "q", **options: Any) -> Task:
    return Task(id=id_, queue=queue, is_workflow=True, **options)


def signal(id_: str = "r", name: str = "go", data: bytes = b"") -> KeysOp:
    return KeysOp(request_signal={"id": id_, "name": name, "data": data})


def increment(key: bytes = b"n") -> KeysOp:
    return KeysOp(request_increment={"key": key})


def then(*ops: KeysOp) -> KeysTxnRequest:
    return KeysTxnRequest(success=ops)


def journal_of(store: MvccStore, id_: str) -> list[JournalEntry]:
    rows = TaskRows(store)
    entries = list[JournalEntry]()
    head = read_head(rows, id_)
    assert head is not None
    while page := read_entries(rows, head.serial, entries[-1].number if entries else 0, 1 << 20):
        entries += page
    return entries


def assert_counters_match(store: MvccStore) -> None:
    """Check the store's total of task bytes, and the head of each journal, against the rows."""
    assert count_totals(TaskRows(store)).bytes == store.task_bytes
    assert_index_matches(store)
    for row, value in all_rows(TaskRows(store), HEADS):
        head = JournalHead.FromString(value)
        entries = journal_of(store, row[1:].decode())
        signals = [one.ByteSize() for one in entries if one.kind == Kind.SIGNAL]
        assert (head.signals, head.signal_bytes) == (len(signals), sum(signals))
        assert head.records == len([one for one in entries if one.kind < Kind.SIGNAL])
        assert head.record_bytes + head.signal_bytes == sum(one.ByteSize() for one in entries)


class Runs(Cluster):
    """The helpers raise the KvError with which a request is refused."""

    def __init__(self, path: Path) -> None:
        super().__init__(path / "first")
        self.path = path
        self.store = self.state.store
        self.ledger = self.state.applier.queues.ledger
        self.user = ""  # the sender of the next requests
        self.log: list[Entry] = []
        self.state.apply = self.apply  # type: ignore[method-assign]

    async def apply(
        self, *requests: Message, tag: bytes = b"", auth_revision: int | None = None, request_id: str = ""
    ) -> list[Result]:
        """Apply the requests in one entry."""
        state = self.state
        first = self.state.sequence + 1
        state.sequence += len(requests)
        revision = self.store.auth.revision if auth_revision is None else auth_revision
        encoded = [
            encode_request(
                op_of(one), one.SerializeToString(), MEMBER, 1, first + at, self.user, revision, request_id, tag
            )
            for at, one in enumerate(requests)
        ]
        self.log.append(Entry(len(self.log) + 1, encode_batch(state.time, encoded)))
        await state.feed(self.log[-1:])
        return [state.sinks.answers[first + at] for at in range(len(requests))]

    async def must(self, *requests: Message, **options: Any) -> bytes:
        """Apply the requests in one entry, and return the last response."""
        body = b""
        for result in await self.apply(*requests, **options):
            if not isinstance(result, AppliedResult):
                raise result.fresh()
            body = result.body
        return body

    async def start(self, id_: str = "r", **options: Any) -> None:
        await self.must(TaskCommand(submit={"tasks": [run(id_, **options)]}))

    async def start_with(self, task: Task, txn: KeysTxnRequest) -> TaskSubmitResponse:
        request = TaskCommand(submit={"tasks": [task], "keys_txn": txn, "skip_duplicates": True})
        return TaskSubmitResponse.FromString(await self.must(request))

    def held(self, id_: str = "r") -> Delivery:
        """Return a copy of the running attempt, which keeps its fencing token."""
        [found] = [one for one in self.ledger.running.values() if one.task_id == id_]
        return Delivery.FromString(found.SerializeToString())

    def checkpoint(self, key: str, id_: str = "r", after: int = 0, entry: Any = None, **more: Any) -> TaskCommand:
        checkpoint = {"entry": {"kind": Kind.STEP, "key": key, **(entry or {})}, "after": after}
        token = more.pop("token", None) or self.held(id_).number
        return TaskCommand(complete={"id": id_, "token": token, "checkpoint": checkpoint, **more})

    async def step(self, key: str, id_: str = "r", **options: Any) -> TaskCompleteResponse:
        return TaskCompleteResponse.FromString(await self.must(self.checkpoint(key, id_, **options)))

    async def child(self, task: Task, parent: str = "r") -> TaskCompleteResponse:
        return await self.step(f"start {task.id}", parent, entry={"kind": Kind.CHILD}, tasks=[task])

    async def drop(self, *numbers: int, id_: str = "r") -> None:
        request = {"id": id_, "token": self.held(id_).number, "checkpoint": {"drop": numbers}}
        await self.must(TaskCommand(complete=request))

    async def finish(self, id_: str = "r", **more: Any) -> None:
        await self.must(TaskCommand(complete={"id": id_, "token": self.held(id_).number, **more}))

    async def dead_letter(self, id_: str = "r") -> None:
        await self.fail(self.held(id_), is_final=True)

    async def suspend(self, id_: str = "r", seconds: float | None = None, **more: Any) -> int | KvError:
        """Suspend a run that has read its whole journal."""
        until_ms = 0 if seconds is None else self.state.time // MILLISECOND + int(1000 * seconds)
        suspension = {"seen": self.head(id_).last, "until_ms": until_ms, **more}
        return await self.fail(self.held(id_), is_released=True, suspension=suspension)

    async def send(self, *ops: KeysOp, **options: Any) -> None:
        await self.must(KeysOp(request_txn=then(*ops)), **options)

    async def cancel(self, id_: str = "r", **options: Any) -> int:
        return TaskCancelResponse.FromString(await self.must(TaskCommand(cancel={"id": id_, **options}))).state

    async def retry(self, id_: str = "r") -> None:
        await self.must(TaskCommand(retry={"id": id_}))

    def head(self, id_: str = "r") -> JournalHead:
        found = read_head(TaskRows(self.store), id_)
        assert found is not None
        return found

    def journal(self, id_: str = "r") -> list[JournalEntry]:
        return journal_of(self.store, id_)

    def kinds(self, id_: str = "r") -> list[int]:
        return [one.kind for one in self.journal(id_)]

    def state_of(self, id_: str = "r") -> int:
        return self.status(id_).state

    def row_kinds(self) -> set[bytes]:
        return {row[1:2] for row, _ in self.store.scan(b"q", b"r").rest()}

    async def assert_members_agree(self) -> None:
        """Replay the log on members that answer no client: all at once, and with a restart before each entry."""
        together = State(self.path / "together", MEMBER + 1, StoreOptions(responses=ResponseBudget(1)))
        restarting = State(self.path / "restarting", MEMBER + 2)
        try:
            await together.feed(self.log)
            for entry in self.log:
                restarting.applier = Applier(restarting.store, Tasks(restarting.store), MEMBER + 2, 1, restarting.sinks)
                await restarting.feed([entry])
            assert state_hash(together.store) == state_hash(restarting.store) == state_hash(self.store)
        finally:
            together.close()
            restarting.close()
