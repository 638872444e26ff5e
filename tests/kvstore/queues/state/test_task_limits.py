"""The work that one entry does on tasks is bounded, and does not depend on how entries are batched."""

import pytest

from kvstore.common import levels
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import FeatureLevel, LeaseRevoke
from kvstore.pb.quota_pb2 import QuotaCommand
from kvstore.pb.tasks_pb2 import CANCELLED, Task, TaskCommand, TasksDue
from kvstore.queues.state.tasks import tasks
from kvstore.queues.state.tasks.admission import limits
from kvstore.queues.state.tasks.reads import list_tasks, read_options
from kvstore.queues.state.tasks.rows import PIECE_BYTES, TaskRows
from kvstore.queues.state.tasks.tables.schedules import list_schedules
from kvstore.queues.state.tasks.timer_rows import MILLISECOND
from kvstore.store.state.applier import AppliedResult
from kvstore.store.state.command import UnknownRequest
from kvstore.store.state.mvcc import schema
from tests.kvstore.queues.state.task_support import WORKER, Cluster
from tests.kvstore.store.state.support import State, entry


@pytest.fixture
async def isolated(cluster: Cluster) -> Cluster:
    await cluster.state.apply(FeatureLevel(level=levels.ISOLATION))
    return cluster


def task_rows(state: State) -> list[tuple[bytes, bytes]]:
    return state.store.scan(schema.TASK, schema.after(schema.TASK)).rest()


async def test_the_rows_of_queues_do_not_depend_on_batching(tmp_path) -> None:
    commands = [
        TaskCommand(submit={"tasks": [Task(id="a", queue="albums")]}),
        TaskCommand(cancel={"id": "a"}),
        TaskCommand(submit={"tasks": [Task(id="album", queue="albums", waits_for=1)]}),
    ]
    entries = [entry(index, index, [command]) for index, command in enumerate(commands, 1)]
    singly = State(tmp_path / "singly")
    together = State(tmp_path / "together")
    for one in entries:
        await singly.feed([one])
    await together.feed(entries)
    assert task_rows(singly) == task_rows(together)
    singly.close()
    together.close()


async def test_raising_the_feature_level_removes_empty_queue_rows_of_earlier_versions(tmp_path) -> None:
    state = State(tmp_path / "state")
    batch = state.store.engine.batch()
    batch.put(schema.TASK + b"qalbums", b"")
    state.store.write(batch)
    state.applier.queues.ledger.load()
    await state.apply(FeatureLevel(level=levels.ISOLATION))
    assert state.store.get(schema.TASK + b"qalbums") is None
    assert state.store.format == schema.FORMAT_FEATURE_LEVEL
    with pytest.raises(UnknownRequest):
        await state.apply(FeatureLevel(level=levels.NEWEST + 1))
    state.close()


async def test_task_starts_beyond_the_limit_of_one_entry_move_to_later_entries(isolated, monkeypatch) -> None:
    monkeypatch.setattr(tasks, "STARTS_MAX", 4)
    monkeypatch.setattr(tasks, "RUNNING_MAX", 9)
    monkeypatch.setattr("kvstore.queues.state.tasks.ledger.assignment.SHARE", 2)
    await isolated.submit(*[Task(id=str(number), queue="q") for number in range(11)])
    await isolated.work(100)
    ledger, running = isolated.state.applier.queues.ledger, []
    while queues := ledger.unblocked_queues(isolated.state.time):
        running.append(len(ledger.running))
        await isolated.ask(due=TasksDue(queues=queues))
    assert [*running, len(ledger.running)] == [4, 8, 9]
    await isolated.complete(isolated.assigned[0])
    assert [one.task_id for one in isolated.assigned] == [str(number) for number in range(10)]
    await isolated.submit(*[Task(id=f"other {number}", queue="other") for number in range(3)])
    await isolated.work(100, worker=6, queues=("other",))
    assert ledger.queues["other"].running == 2


async def test_schedules_with_large_payloads_fire_a_few_at_a_time(isolated) -> None:
    due = isolated.state.time // MILLISECOND + 1
    for number in range(12):
        task = Task(queue="q", payload=bytes(1_400_000))
        await isolated.ask(set_schedule={"schedule": {"name": str(number), "next_ms": due, "task": task}})
    counts = []
    for _ in range(5):
        await isolated.wait(1)
        counts.append(isolated.state.applier.queues.ledger.queues["q"].row.waiting)
    assert counts[0] <= 4
    assert counts[-1] == 12
    assert len(list_tasks(isolated.state.store, "", 100)) == len(list_schedules(isolated.state.store, "", 100)) == 1


async def test_losing_a_worker_reads_no_task_payloads(isolated) -> None:
    await isolated.submit(Task(id="a", queue="q", payload=bytes(1_000_000), retries=0))
    await isolated.work()
    rows = isolated.state.applier.queues._rows
    before = rows.work_bytes
    await isolated.state.apply(LeaseRevoke(ids=[WORKER]))
    assert rows.work_bytes == before
    assert isolated.status("a").error == "the worker is gone"


@pytest.mark.parametrize("name", ["", "n" * 9000])
async def test_task_options_are_read_correctly_across_row_boundaries(isolated, name) -> None:
    for size in [*range(2 * PIECE_BYTES - 50, 2 * PIECE_BYTES + 5), 0]:
        for options in ({}, {"retries": 7, "keep_ms": 5}):
            task = Task(id=f"{size} {len(options)}", queue="q", name=name, payload=bytes(size), **options)
            await isolated.submit(task)
            found = read_options(TaskRows(isolated.state.store), task.id)
            found.name, found.payload = task.name, task.payload
            assert found == task


async def test_apply_limits_the_number_of_queues(isolated, monkeypatch) -> None:
    monkeypatch.setattr(limits, "QUEUES_ALL_MAX", 2)
    for name in "abcde":  # the final task of a group joins its queue only when it can start
        await isolated.submit(Task(id=name, queue=name, waits_for=1))
    await isolated.submit(*[Task(id=f"of {name}", queue="q", then=name) for name in "abcde"])
    refused = await isolated.ask(submit={"tasks": [Task(id="x", queue="x"), Task(id="y", queue="y")]})
    assert isinstance(refused, KvError)
    assert "2 queues" in refused.message
    assert (
        await isolated.submit(Task(id="backup", queue="kvstore/backup"), Task(id="hash", queue="kvstore/member/1"))
    ).ids
    for id_ in ("backup", "hash"):
        await isolated.ask(cancel={"id": id_})
    await isolated.work(5)
    for attempt in isolated.assigned[:5]:
        await isolated.complete(attempt)
    assert sorted(isolated.state.applier.queues.ledger.queues) == [*"abcq"]
    assert isolated.status("d").state == CANCELLED


@pytest.mark.parametrize("limit", ["QUEUES_ALL_MAX", "SCHEDULES_MAX"])
@pytest.mark.parametrize(("level", "share"), [(levels.RUN_STATUS, 0), (levels.TASK_INDEX, 2)])
async def test_prefix_with_a_quota_has_a_share_beyond_the_limits(isolated, monkeypatch, limit, level, share) -> None:
    async def add(queue: str) -> bool:
        task = Task(id=queue, queue=queue)
        schedule = {"schedule": {"name": queue, "task": task, "every_ms": 1000}}
        command = {"submit": {"tasks": [task]}} if limit == "QUEUES_ALL_MAX" else {"set_schedule": schedule}
        return isinstance(await isolated.ask(**command), AppliedResult)

    monkeypatch.setattr(limits, limit, 20)
    await isolated.state.apply(FeatureLevel(level=level))
    for prefix in (b"kvstore/tasks/a.", b"kvstore/tasks/b."):
        await isolated.state.apply(QuotaCommand(set={"prefix": {"prefix": prefix}}))
    for team, expected in (("b", 20), ("without quota", 0), ("a", share)):
        assert sum([await add(f"{team}.{number}") for number in range(25)]) == expected


@pytest.mark.parametrize("rate", [1e-300, -1.0, float("nan"), float("inf")])
async def test_invalid_rate_logged_by_an_earlier_version_does_not_break_apply(cluster, rate) -> None:
    await cluster.ask(set_queue={"name": "q", "rate": rate})
    await cluster.submit(Task(id="a", queue="q"), Task(id="b", queue="q"))
    assert isinstance(await cluster.work(2), AppliedResult)
    assert cluster.assigned[0].task_id == "a"


async def test_skip_count_logged_by_an_earlier_version_does_not_overflow(cluster) -> None:
    schedule = {"name": "s", "next_ms": 1, "skipped": 2**64 - 1, "task": {"queue": "q"}}
    await cluster.ask(set_schedule={"schedule": schedule})
    for _ in range(2):
        await cluster.wait(20)
    assert list_schedules(cluster.state.store, "", 1)[0].skipped == 2**64 - 1
