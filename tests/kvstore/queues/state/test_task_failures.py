"""Failure handlers, deadlines, groups that allow failures, dismissals, and submissions after a cancellation."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvstore.common import levels
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import FeatureLevel, LeaseRevoke
from kvstore.pb.tasks_pb2 import BLOCKED, CANCELLED, DELAYED, FAILED, RUNNING, WAITING, Task, TaskFailure
from kvstore.queues.services.tasks.new_tasks import prepare_tasks
from kvstore.queues.state.tasks.commands.attempts import STALE_ATTEMPT
from kvstore.queues.state.tasks.commands.deletion import NOT_DISMISSIBLE
from kvstore.queues.state.tasks.commands.duplicates import REPLACED_MAX
from kvstore.queues.state.tasks.reads import NO_TASK, list_tasks, read_status
from tests.kvstore.queues.state.task_support import WORKER, Cluster

HANDLER = Task(queue="alerts")


@pytest.fixture
async def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    made = Cluster(tmp_path / "s")
    await made.state.apply(FeatureLevel(level=getattr(request, "param", levels.TRANSACTIONS)))
    await made.work(capacity=9)
    yield made
    made.state.close()


def failures(cluster: Cluster) -> list[TaskFailure]:
    return [one.task.failure for one in list_tasks(cluster.state.store, "", 100) if one.task.queue == "alerts"]


async def test_cancelling_a_running_task_releases_its_unique_key(cluster: Cluster) -> None:
    await cluster.submit(Task(id="old", queue="q", unique_key="k"))
    await cluster.ask(cancel={"id": "old"})
    assert (await cluster.submit(Task(id="new", queue="q", unique_key="k"))).ids == ["new"]
    assert await cluster.fail(cluster.assigned[0]) == CANCELLED
    assert (await cluster.submit(Task(id="third", queue="q", unique_key="k"))).ids == ["new"]


@pytest.mark.parametrize("has_stopped", [False, True])
async def test_a_submission_replaces_a_cancelled_task_with_its_id(cluster: Cluster, has_stopped: bool) -> None:
    await cluster.submit(Task(id="a", queue="q", payload=b"old", keep_ms=1, deadline_ms=1))
    await cluster.ask(cancel={"id": "a"})
    if has_stopped:
        await cluster.fail(cluster.assigned[0])
    assert not (await cluster.submit(Task(id="a", queue="q", payload=b"new"))).repeated
    await cluster.wait(1)
    assert await cluster.complete(cluster.assigned[0]) == STALE_ATTEMPT
    assert (cluster.status("a").state, cluster.status("a").task.payload) == (RUNNING, b"new")
    assert (await cluster.submit(Task(id="a", queue="q"))).repeated


async def test_one_submission_may_replace_only_a_few_large_cancelled_tasks(cluster: Cluster) -> None:
    tasks = [Task(id=str(number), queue="idle", payload=bytes(9000)) for number in range(REPLACED_MAX + 1)]
    await cluster.submit(*tasks)
    for task in tasks:
        await cluster.ask(cancel={"id": task.id})
    assert "large cancelled tasks" in (await cluster.ask(submit={"tasks": tasks})).message
    assert not (await cluster.submit(*tasks[1:])).repeated


@pytest.mark.parametrize(
    ("options", "error", "attempts"),
    [
        ({"queue": "q", "retries": 0}, "the worker is gone", 1),
        ({"queue": "q", "retries": 0, "run_timeout_ms": 1}, "took longer", 1),
        ({"queue": "q", "deadline_ms": 1}, "deadline", 1),
        ({"queue": "idle", "deadline_ms": 1}, "deadline", 0),
        ({"queue": "idle", "start_timeout_ms": 1}, "no worker", 0),
        ({"queue": "q", "waits_for": 1}, "of its group is dead", 0),
    ],
)
async def test_failure_handler_is_submitted_for_every_cause_of_dead_lettering(
    cluster: Cluster, options, error, attempts
) -> None:
    await cluster.submit(Task(id="a", name="f", payload=bytes(9000), on_failure=HANDLER, **options))
    if "waits_for" in options:
        await cluster.submit(Task(id="b", queue="q", then="a"))
        await cluster.fail(cluster.assigned[0], is_final=True)
    await (cluster.state.apply(LeaseRevoke(ids=[WORKER])) if "gone" in error else cluster.wait(1))
    (failure,) = failures(cluster)
    assert (cluster.status("a").state, failure.id, failure.name, failure.attempts) == (FAILED, "a", "f", attempts)
    assert error in failure.error


async def test_deadline_covers_all_retries_and_is_reset_by_a_manual_retry(cluster: Cluster) -> None:
    await cluster.submit(Task(id="a", queue="q", delay_ms=5000, deadline_ms=3000, on_failure=HANDLER))
    for seconds in (5, 2.5):
        await cluster.wait(seconds)
        assert await cluster.fail(cluster.assigned[-1]) == DELAYED
    assert not failures(cluster)
    await cluster.wait(0.5)
    assert cluster.status("a").error == "oh\nthe task was not done within its deadline of 3 s"
    await cluster.ask(retry={"id": "a"})
    await cluster.wait(2)
    assert await cluster.fail(cluster.assigned[-1], is_final=True) == FAILED
    await cluster.ask(retry={"id": "a"})
    await cluster.ask(cancel={"id": "a"})
    await cluster.wait(9)
    assert (cluster.status("a").state, len(failures(cluster))) == (CANCELLED, 2)


async def test_a_group_that_allows_failures_counts_a_retried_task_once(cluster: Cluster) -> None:
    members = [Task(id=id_, queue="q", then="last", retries=0) for id_ in "ab"]
    await cluster.submit(Task(id="last", queue="idle", waits_for=2, allow_failures=True), *members)
    await cluster.fail(cluster.assigned[0])
    await cluster.ask(retry={"id": "a"})
    await cluster.complete(cluster.assigned[1])
    await cluster.wait(1)
    assert cluster.status("last").state == BLOCKED
    await cluster.fail(cluster.assigned[2])
    assert cluster.status("last").state == WAITING


async def test_a_dismissed_task_is_deleted_unless_its_group_needs_it(cluster: Cluster) -> None:
    await cluster.submit(Task(id="last", queue="q", waits_for=1), Task(id="a", queue="q", then="last", retries=0))
    assert await cluster.ask(cancel={"id": "a", "dismiss": True}) == NOT_DISMISSIBLE
    assert await cluster.ask(cancel={"id": "b", "dismiss": True}) == NO_TASK
    await cluster.fail(cluster.assigned[0])
    await cluster.ask(cancel={"id": "a", "dismiss": True})
    await cluster.wait(1)
    assert (cluster.status("a").state, cluster.status("last").state) == (CANCELLED, FAILED)
    for id_ in ("last", "a"):
        await cluster.ask(cancel={"id": id_, "dismiss": True})
        assert read_status(cluster.state.store, id_) is None
    assert (cluster.state.store.task_bytes, cluster.state.applier.queues.ledger.queues["q"].row.dead) == (0, 0)


@pytest.mark.parametrize("cluster", [levels.WRITES], indirect=True)
async def test_new_failure_options_have_no_effect_below_their_feature_level(cluster: Cluster) -> None:
    await cluster.submit(Task(id="a", queue="q", unique_key="k"))
    await cluster.ask(cancel={"id": "a", "dismiss": True})
    assert (await cluster.submit(Task(id="b", queue="q", unique_key="k"))).ids == ["a"]
    assert await cluster.fail(cluster.assigned[0]) == CANCELLED
    assert (await cluster.submit(Task(id="a", queue="q"))).repeated
    await cluster.submit(Task(id="c", queue="q", deadline_ms=1, on_failure=HANDLER))
    await cluster.wait(1)
    assert (await cluster.fail(cluster.assigned[1], is_final=True), failures(cluster)) == (FAILED, [])


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"on_failure": {"payload": bytes(9000)}}, "at most 8192"),
        ({"on_failure": {"on_failure": {"on_failure": {"on_failure": {}}}}}, "nested at most 3"),
        ({"on_failure": {"on_failure": {"then": "a"}}}, "cannot have"),
        ({"on_failure": {"queue": "kvstore/subscription/a"}}, "queue of a subscription"),
        ({"deadline_ms": -1}, "deadline_ms"),
        ({"allow_failures": True, "waits_for": 1, "then": "a"}, "another group"),
    ],
)
def test_invalid_failure_and_deadline_options_are_refused(options, text: str) -> None:
    with pytest.raises(KvError, match=text):
        prepare_tasks([Task(**options)])


@pytest.mark.parametrize("outcome", ["complete", "fail"])
async def test_task_of_a_dismissed_group_does_not_count_for_a_new_group_with_the_same_id(
    cluster: Cluster, outcome: str
) -> None:
    def group(*members: str) -> list[Task]:
        return [
            Task(id="G", queue="q", waits_for=2),
            *[Task(id=id_, queue="q", then="G", retries=0) for id_ in members],
        ]

    await cluster.submit(*group("a", "b"))
    failing, straggler = cluster.assigned
    await cluster.fail(failing)
    await cluster.wait(1)
    await cluster.ask(cancel={"id": "G", "dismiss": True})
    await cluster.submit(*group("c", "d"))
    await getattr(cluster, outcome)(straggler)
    await cluster.complete(cluster.assigned[2])
    await cluster.wait(1)
    assert cluster.status("G").state == BLOCKED
    await cluster.complete(cluster.assigned[3])
    assert cluster.status("G").state == RUNNING


async def test_a_task_that_is_reported_as_a_duplicate_is_not_created(cluster: Cluster) -> None:
    await cluster.submit(Task(id="a", queue="q"))
    same_key = [Task(id=id_, queue="q", unique_key="k") for id_ in "ab"]
    response = await cluster.submit(*same_key, Task(id="c", queue="q"))
    assert (response.ids, response.duplicates) == (["a", "a", "c"], [0, 1])
    assert [one.task.id for one in list_tasks(cluster.state.store, "", 100)] == ["a", "c"]
