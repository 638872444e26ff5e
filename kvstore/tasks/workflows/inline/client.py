"""The client through which the attempts of an `InlineRun` reach its simulated cluster. It also injects crashes.

A crash test first runs a workflow undisturbed, which lists its *crash points*: one before and one after each commit.
It then repeats the workflow once for each point, crashes there, and compares the results.
"""

from dataclasses import dataclass, field

from kvstore.client import errors
from kvstore.client.types import Bytes, GetResult, to_bytes
from kvstore.common.transactions import txn_of
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.rpc_pb2 import RangeResponse
from kvstore.tasks.inline import fake_revision
from kvstore.tasks.workflows.inline.cluster import InlineCluster
from kvstore.tasks.workflows.inline.keys import not_simulated
from kvstore.tasks.workflows.journal.entries import NOTE, Kind


@dataclass(slots=True)
class CrashPlan:
    crash_at: int | None = None  # the crash point at which the worker crashes, counted from 1
    # Random values and child ids, by the run's id and the entry's key. All repetitions of a test share them.
    random_values: dict[tuple[str, str], bytes] = field(default_factory=dict)
    points: list[str] = field(default_factory=list)  # describes the crash points that have been passed
    token: int = 1  # the fencing token, which a crash increments

    def pass_point(self, where: str, token: int) -> None:
        """Count a crash point, and crash if it is the chosen one. Raises if the attempt with this token has crashed."""
        self.points.append(where)
        if len(self.points) == self.crash_at:
            self.token += 1
        if token != self.token:
            raise errors.StaleAttempt("the worker has crashed")


class InlineClient:
    """Stands in for `Client`."""

    def __init__(self, cluster: InlineCluster, crash_plan: CrashPlan) -> None:
        self._cluster = cluster
        self.tasks = InlineTasks(cluster, crash_plan)

    async def get(self, key: bytes) -> GetResult:
        values = self._cluster.keys.values
        response = RangeResponse()
        if key in values:
            response.kvs.add(value=values[key], mod_revision=fake_revision(key, values))
        return GetResult.of(response)

    async def ttl(self, key: Bytes) -> float | None:
        return self._cluster.keys.ttl(to_bytes(key), self._cluster.now_ms)


class InlineTasks:
    """Stands in for `Client.tasks`, including `_journal_page` and `_append_entry`, which the workflow engine calls."""

    def __init__(self, cluster: InlineCluster, crash_plan: CrashPlan) -> None:
        self._cluster = cluster
        self._crash_plan = crash_plan

    def clock(self) -> float:
        return 0.0  # no time passes during an attempt

    async def cancel(self, id_: str, *, exact: bool) -> None:
        cluster = self._cluster
        is_started_run = bool(cluster.journals[id_])
        if is_started_run:  # it gets the chance to compensate
            cluster.append(id_, pb.JournalEntry(kind=Kind.CANCEL))
        elif id_ in cluster.unfinished:
            cluster.finish(id_, state=pb.CANCELLED)

    async def _journal_page(self, id_: str, after: int) -> pb.TaskJournalResponse:
        return pb.TaskJournalResponse(entries=self._cluster.journals[id_][after:], now_ms=self._cluster.now_ms)

    async def _append_entry(self, request: pb.TaskCompleteRequest) -> pb.TaskCompleteResponse:
        try:
            return self._commit_entry(request)
        except NotImplementedError as error:  # the test must get this, and not the workflow, which might catch it
            self._cluster.refusal = error
            raise errors.StaleAttempt(str(error)) from None

    def _commit_entry(self, request: pb.TaskCompleteRequest) -> pb.TaskCompleteResponse:
        entry = request.checkpoint.entry
        entry_text = f"the {Kind.Kind.Name(entry.kind).lower()} {entry.name}".rstrip()
        self._crash_plan.pass_point(f"before the commit of {entry_text}", request.token)

        if entry.kind in (Kind.VALUE, Kind.CHILD) and entry.key != NOTE:
            self._reuse_random_value(request.id, entry)
        if entry.kind == Kind.CHILD:
            for child in request.tasks:
                self._link_child(child, request.id, entry)
        completed = self._cluster.commit(txn_of(request), request.tasks)
        has_entry = entry.kind != Kind.UNKNOWN  # a request that only deletes obsolete entries has none
        if completed and has_entry:
            self._cluster.append(request.id, entry)

        self._crash_plan.pass_point(f"after the commit of {entry_text}", request.token)
        # The response has no entry number, which makes the worker read the entry as it was stored.
        return pb.TaskCompleteResponse(completed=completed)

    def _reuse_random_value(self, run_id: str, entry: pb.JournalEntry) -> None:
        """Give the entry the data that it had without a crash, so that the results can be compared."""
        entry.data = self._crash_plan.random_values.setdefault((run_id, entry.key), entry.data)

    def _link_child(self, child: pb.Task, parent_id: str, entry: pb.JournalEntry) -> None:
        """Give a child the id from its CHILD entry, and the address to which its outcome goes."""
        child.id = entry.data.decode()
        child.parent.id = parent_id
        child.parent.key = entry.key
        if child.id in self._cluster.records:
            raise not_simulated("a child whose id is taken")
