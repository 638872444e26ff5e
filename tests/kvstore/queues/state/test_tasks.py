"""Tests how tasks are applied: attempts are fenced, tasks and keys change atomically, and time comes from entries."""

import tarfile
from pathlib import Path
from random import Random

import pytest
from google.protobuf.message import Message

from kvstore import errors
from kvstore.common.queues.task_rules import backoff_ms
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.tasks_pb2 import (
    Delivery,
    Subscription,
    Task,
    TaskBeat,
    TaskCancelRequest,
    TaskCancelResponse,
    TaskCommand,
    TaskCompleteRequest,
    TaskCompleteResponse,
    TaskDeleteScheduleRequest,
    TaskFailRequest,
    TaskRetryRequest,
    TaskSchedule,
    TasksDue,
    TaskSetQueueRequest,
    TaskSetScheduleRequest,
    TaskSetSubscriptionRequest,
    TaskState,
    TaskSubmitRequest,
    TaskWorkRequest,
)
from kvstore.queues.state.tasks.commands.attempts import STALE_ATTEMPT
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.reads import NO_TASK, list_tasks, read_status
from kvstore.queues.state.tasks.tables.groups import NO_GROUP
from kvstore.queues.state.tasks.tables.schedules import NO_SCHEDULE, list_schedules
from kvstore.queues.state.tasks.timer_rows import MILLISECOND, SECOND, timers_until
from kvstore.store.state.applier import AppliedResult
from kvstore.store.state.command import UnknownRequest
from kvstore.store.state.mvcc import schema
from tests.kvstore.queues.state.task_support import WORKER, Cluster, ack, feed_of_two, group, put
from tests.kvstore.store.state.support import State, entry, state_hash
from tests.support.seed import tiered


def put_once(key: bytes) -> pb.TxnRequest:
    wanted = put(key)
    wanted.compare.add(key=key, target=pb.Compare.VERSION, version=0)
    return wanted


async def test_task_changes_and_their_txn_are_applied_atomically(cluster: Cluster) -> None:
    assert (await cluster.submit(Task(id="a", queue="q"), txn=put_once(b"order"))).ids == ["a"]
    refused = await cluster.submit(Task(id="b", queue="q"), txn=put_once(b"order"))
    assert (refused.ids, refused.txn.succeeded) == ([], False)
    assert read_status(cluster.state.store, "b") is None
    await cluster.work()
    (attempt,) = cluster.assigned
    lost = await cluster.complete(attempt, txn=put_once(b"order"))
    assert isinstance(lost, TaskCompleteResponse)
    assert not lost.completed
    assert cluster.status("a").state == TaskState.RUNNING
    done = await cluster.complete(attempt, txn=put(b"out"), result=b"7", tasks=[Task(id="c", queue="q")])
    assert isinstance(done, TaskCompleteResponse)
    assert done.completed
    assert cluster.state.store.get_latest(b"out") is not None
    assert (cluster.status("a").state, cluster.status("a").result) == (TaskState.DONE, b"7")
    assert [one.task_id for one in cluster.assigned] == ["a", "c"]


async def test_stale_attempt_cannot_complete_or_fail_a_task(cluster: Cluster) -> None:
    await cluster.work()
    await cluster.work(worker=6)
    await cluster.submit(Task(id="a", queue="q"))
    await cluster.state.apply(pb.LeaseRevokeRequest(ID=cluster.assigned[0].holder))
    assert cluster.status("a").error == "the worker is gone"
    await cluster.wait(2)
    first, second = cluster.assigned
    assert (second.attempt, second.task_id) == (2, "a")
    assert first.holder != second.holder
    assert await cluster.complete(first, txn=put(b"twice")) == STALE_ATTEMPT
    assert await cluster.fail(first) == STALE_ATTEMPT
    assert cluster.state.store.get_latest(b"twice") is None
    done = await cluster.complete(second)
    again = await cluster.complete(second, txn=put(b"twice"))
    assert isinstance(done, TaskCompleteResponse)
    assert isinstance(again, TaskCompleteResponse)
    assert (done.repeated, again.completed, again.repeated) == (False, True, True)
    assert cluster.state.store.get_latest(b"twice") is None


async def test_a_repeated_submit_does_nothing(cluster: Cluster) -> None:
    await cluster.submit(Task(id="a", queue="q"), txn=put(b"n", b"1"))
    again = await cluster.submit(Task(id="a", queue="q"), txn=put(b"n", b"2"))
    assert (again.ids, again.repeated) == (["a"], True)
    assert cluster.state.store.current_revision == 2


async def test_submit_with_a_taken_unique_key_does_not_run_its_txn(cluster: Cluster) -> None:
    """Otherwise a client that got no response and retries would write the txn's keys twice."""
    await cluster.submit(Task(id="a", queue="q", unique_key="k"))
    for _ in range(2):
        refused = await cluster.submit(Task(id="b", queue="q", unique_key="k"), txn=put(b"n"))
        assert (refused.ids, refused.txn.succeeded) == ([], False)
    assert cluster.state.store.current_revision == 1


async def test_failing_task_is_retried_and_then_dead_lettered(cluster: Cluster) -> None:
    await cluster.work()
    await cluster.submit(Task(id="a", queue="q", retries=1, backoff_ms=4000))
    assert await cluster.fail(cluster.assigned[-1]) == TaskState.DELAYED
    await cluster.wait(1.9)
    assert len(cluster.assigned) == 1, "it waits for half of its time at least"
    await cluster.wait(2.1)
    assert await cluster.fail(cluster.assigned[-1]) == TaskState.FAILED
    assert cluster.state.applier.queues.ledger.queues["q"].row.dead == 1
    assert await cluster.ask(retry=TaskRetryRequest(id="nobody")) == NO_TASK
    await cluster.ask(retry=TaskRetryRequest(id="a"))
    assert [one.attempt for one in cluster.assigned] == [1, 2, 1]
    assert isinstance(await cluster.ask(retry=TaskRetryRequest(id="a")), AppliedResult), "asked again, it is no error"
    assert await cluster.fail(cluster.assigned[-1], is_released=True) == TaskState.WAITING
    assert cluster.assigned[-1].attempt == 1, "an attempt that was given back does not count"
    assert await cluster.fail(cluster.assigned[-1], is_final=True) == TaskState.FAILED


async def test_delays_start_times_and_timeouts_fire_on_time(cluster: Cluster) -> None:
    await cluster.work(capacity=9)
    late = Task(id="late", queue="nobody", start_timeout_ms=3000)
    slow = Task(id="slow", queue="q", run_timeout_ms=2000, retries=0)
    at = Task(id="at", queue="q", start_time_ms=104_000)
    await cluster.submit(Task(id="delayed", queue="q", delay_ms=1500), late, slow, at)
    assert [one.task_id for one in cluster.assigned] == ["slow"]
    await cluster.wait(1.5)
    assert [one.task_id for one in cluster.assigned] == ["slow", "delayed"]
    await cluster.wait(1)
    assert (cluster.status("slow").state, cluster.status("slow").error) == (
        TaskState.FAILED,
        "the attempt took longer than 2 s",
    )
    await cluster.wait(1.5)
    assert cluster.status("late").state == TaskState.FAILED
    assert [one.task_id for one in cluster.assigned] == ["slow", "delayed", "at"]


async def test_retry_resets_the_start_timeout(cluster: Cluster) -> None:
    await cluster.submit(Task(id="a", queue="q", start_timeout_ms=3000))
    await cluster.wait(2)
    await cluster.ask(cancel=TaskCancelRequest(id="a"))
    await cluster.ask(retry=TaskRetryRequest(id="a"))
    await cluster.wait(2)
    assert cluster.status("a").state == TaskState.WAITING
    await cluster.wait(1)
    assert cluster.status("a").state == TaskState.FAILED


async def test_cancel_stops_a_waiting_task_at_once_and_a_running_task_after_its_attempt(cluster: Cluster) -> None:
    async def cancel(id_: str) -> TaskState.ValueType:
        result = await cluster.ask(cancel=TaskCancelRequest(id=id_))
        assert isinstance(result, AppliedResult)
        return TaskCancelResponse.FromString(result.body).state

    await cluster.work()
    await cluster.submit(Task(id="a", queue="q"), Task(id="b", queue="q"), Task(id="c", queue="q", delay_ms=5))
    assert [await cancel(id_) for id_ in "abc"] == [TaskState.RUNNING, TaskState.CANCELLED, TaskState.CANCELLED]
    assert await cluster.fail(cluster.assigned[0]) == TaskState.CANCELLED
    assert await cluster.ask(cancel=TaskCancelRequest(id="d")) == NO_TASK
    await cluster.wait(1)
    assert len(cluster.assigned) == 1


async def test_unique_key_admits_one_unfinished_task_per_queue(cluster: Cluster) -> None:
    assert (await cluster.submit(Task(id="a", queue="q", unique_key="k"))).ids == ["a"]
    assert (await cluster.submit(Task(id="b", queue="q", unique_key="k"))).ids == ["a"]
    assert (await cluster.submit(Task(id="c", queue="r", unique_key="k"))).ids == ["c"]
    await cluster.work()
    await cluster.complete(cluster.assigned[0])
    assert (await cluster.submit(Task(id="d", queue="q", unique_key="k"))).ids == ["d"]


async def test_finished_tasks_leave_no_rows_after_their_retention(cluster: Cluster) -> None:
    await cluster.work(capacity=9)
    size = cluster.state.store.size_bytes()
    big = b"x" * 20_000
    await cluster.submit(Task(id="a", queue="q", payload=big, keep_ms=1000), Task(id="b", queue="q", keep_ms=1000))
    assert cluster.state.store.size_bytes() > 20_000
    assert cluster.status("a").task.payload == big
    await cluster.complete(cluster.assigned[0], result=big)
    await cluster.fail(cluster.assigned[1], is_final=True)
    assert cluster.status("a").result == big
    await cluster.wait(1.1)
    assert list_tasks(cluster.state.store, "", 9) == []
    assert cluster.state.store.size_bytes() == size
    await cluster.state.apply(pb.LeaseRevokeRequest(ID=WORKER))
    assert [row for row, _ in cluster.state.store.scan(b"q", b"r").rest()] == [b"qn"], "only the totals stay"


async def test_listing_by_state_returns_few_tasks_of_other_states(cluster: Cluster) -> None:
    await cluster.submit(*[Task(id=f"{number:02}", queue="q", retries=0) for number in range(20)])
    await cluster.ask(cancel=TaskCancelRequest(id="03"))
    await cluster.submit(Task(id="last", queue="q", waits_for=1), Task(id="later", queue="q", delay_ms=10, then="last"))
    await cluster.work(capacity=3)
    await cluster.fail(cluster.assigned[0])
    await cluster.complete(cluster.assigned[1])

    def listed(state: TaskState.ValueType, after: str = "", count: int = 99) -> list[str]:
        return [found.task.id for found in list_tasks(cluster.state.store, after, count, state=state)]

    assert listed(TaskState.RUNNING) == ["02", "04", "05"]
    assert listed(TaskState.RUNNING, "02", 1) == ["04"]
    assert listed(TaskState.FAILED) == ["00", "03"]
    assert listed(TaskState.BLOCKED) == ["last"]
    assert len(listed(TaskState.WAITING)) == 18
    assert len(listed(TaskState.UNKNOWN)) == 22
    await cluster.ask(retry=TaskRetryRequest(id="00"))
    assert listed(TaskState.FAILED) == ["03"]


async def test_a_queue_can_be_paused_and_limited(cluster: Cluster) -> None:
    await cluster.work(capacity=9)
    await cluster.ask(set_queue=TaskSetQueueRequest(name="q", paused=True))
    await cluster.submit(*[Task(id=f"t{number}", queue="q") for number in range(5)])
    assert cluster.assigned == []
    await cluster.ask(set_queue=TaskSetQueueRequest(name="q", concurrency=2))
    assert cluster.assigned == [], "what is not given stays"
    await cluster.ask(set_queue=TaskSetQueueRequest(name="q", paused=False))
    assert len(cluster.assigned) == 2
    await cluster.complete(cluster.assigned[0])
    assert len(cluster.assigned) == 3


async def test_final_task_of_a_group_starts_when_all_members_are_done(cluster: Cluster) -> None:
    await cluster.work(capacity=9)
    assert await cluster.ask(submit=TaskSubmitRequest(tasks=[Task(id="x", queue="q", then="last")])) == NO_GROUP
    await cluster.submit(*group("a", "b"))
    assert [one.task_id for one in cluster.assigned] == ["a", "b"]
    await cluster.complete(cluster.assigned[0])
    await cluster.complete(cluster.assigned[0])
    assert (cluster.status("last").state, cluster.status("last").progress) == (TaskState.BLOCKED, "1/2")
    await cluster.complete(cluster.assigned[1])
    assert [one.task_id for one in cluster.assigned] == ["a", "b", "last"]
    assert await cluster.ask(submit=TaskSubmitRequest(tasks=[Task(id="x", queue="q", then="last")])) == NO_GROUP


async def test_dead_lettered_task_fails_its_group_until_it_is_retried(cluster: Cluster) -> None:
    await cluster.work(capacity=9)
    outer = Task(id="outer", queue="q", waits_for=1)
    wanted = group("a", "b")
    wanted[0].then = "outer"
    await cluster.submit(outer, *wanted)
    await cluster.complete(cluster.assigned[0])
    await cluster.fail(cluster.assigned[1], is_final=True)
    await cluster.wait(0)
    await cluster.wait(0)
    assert "task b of its group is dead" in cluster.status("last").error
    assert cluster.status("outer").state == TaskState.FAILED
    assert cluster.state.applier.queues.ledger.queues["q"].row.dead == 3
    await cluster.ask(retry=TaskRetryRequest(id="b"))
    for item in ("b", "last", "outer"):
        assert cluster.assigned[-1].task_id == item
        await cluster.complete(cluster.assigned[-1])
    assert cluster.state.applier.queues.ledger.queues["q"].row.dead == 0


async def test_results_of_a_group_are_kept_until_its_final_task_completes(cluster: Cluster) -> None:
    await cluster.work(capacity=9)
    wanted = group("a", "b")
    for task in wanted:
        task.keep_ms = 1000
    await cluster.submit(*wanted)
    await cluster.complete(cluster.assigned[0], result=b"7")
    await cluster.wait(5)
    assert cluster.status("a").result == b"7"
    await cluster.complete(cluster.assigned[1])
    await cluster.complete(cluster.assigned[2])
    await cluster.wait(2)
    await cluster.wait(3600)
    assert list_tasks(cluster.state.store, "", 9) == []


async def test_a_blocked_task_can_be_cancelled(cluster: Cluster) -> None:
    await cluster.submit(*group("a"))
    await cluster.ask(cancel=TaskCancelRequest(id="last"))
    assert cluster.status("last").state == TaskState.CANCELLED
    await cluster.work()
    await cluster.complete(cluster.assigned[0])
    assert cluster.status("last").state == TaskState.CANCELLED


async def test_schedule_skips_a_run_while_the_previous_run_is_unfinished(cluster: Cluster) -> None:
    async def set_schedule(**more: object) -> None:
        next_ms = cluster.state.time // MILLISECOND + 5000
        schedule = TaskSchedule(name="tidy", every_ms=10_000, next_ms=next_ms, task=Task(queue="q"), **more)
        await cluster.ask(set_schedule=TaskSetScheduleRequest(schedule=schedule))

    size = cluster.state.store.size_bytes()
    await set_schedule()
    await set_schedule()  # replaces the previous schedule and its timer
    await cluster.work(capacity=9)
    await cluster.wait(4)
    assert cluster.assigned == []
    await cluster.wait(1)
    assert [one.task_id for one in cluster.assigned] == ["tidy@1970-01-01T00:01:45Z"]
    await cluster.wait(10)
    (schedule,) = list_schedules(cluster.state.store, "", 9)
    assert (schedule.last_id, schedule.skipped) == (cluster.assigned[0].task_id, 1)
    await cluster.complete(cluster.assigned[0])
    await cluster.wait(10)
    assert len(cluster.assigned) == 2
    await set_schedule(may_overlap=True)
    await cluster.wait(5)
    assert len(cluster.assigned) == 3
    await set_schedule(paused=True)
    await cluster.wait(50)
    assert len(cluster.assigned) == 3
    delete = TaskDeleteScheduleRequest(name="tidy")
    await cluster.ask(delete_schedule=delete)
    assert await cluster.ask(delete_schedule=delete) == NO_SCHEDULE
    for attempt in cluster.assigned[1:]:
        await cluster.complete(attempt)
    await cluster.wait(8 * 24 * 3600)
    assert cluster.state.store.size_bytes() == size


async def test_reported_progress_appears_in_the_task_status(cluster: Cluster) -> None:
    await cluster.work()
    await cluster.submit(Task(id="a", queue="q"))
    beat = TaskBeat(token=cluster.assigned[0].number, progress="3/4")
    await cluster.ask(work=TaskWorkRequest(worker=WORKER, beats=[beat], is_beat=True))
    assert cluster.status("a").progress == "3/4"


async def test_worker_without_a_lease_is_refused(cluster: Cluster) -> None:
    assert await cluster.ask(work=TaskWorkRequest(worker=77, queues=["q"], capacity=1)) == errors.LEASE_NOT_FOUND


def a_command(rng: Random, ledger: Ledger, number: int) -> Message:  # noqa: PLR0911 -- a table would be longer
    """Return a random command that fits the current state of `ledger`."""
    chance, held = rng.random(), sorted(ledger.running)
    token = rng.choice(held) if held else 1
    item = ledger.running[token].task_id if held else ""
    if chance < 0.4:
        task = Task(
            id=f"t{number}",
            queue=rng.choice("abc"),
            priority=rng.choice([0, 0, 9]),
            payload=b"x" * rng.choice([9, 9000]),
        )
        task.delay_ms, task.run_timeout_ms = rng.choice([0, 0, 5]), rng.choice([0, 3])
        task.unique_key = rng.choice(["", "", "k"])
        task.retries = 1
        task.keep_ms = 20
        if not task.unique_key and rng.random() < 0.5:
            last = Task(id=f"last{number}", queue=task.queue, waits_for=1, keep_ms=20)
            task.then = last.id
            return TaskCommand(submit=TaskSubmitRequest(tasks=[last, task]))
        return TaskCommand(submit=TaskSubmitRequest(tasks=[task], txn=put(b"n") if rng.random() < 0.5 else None))
    if chance < 0.6:
        return TaskCommand(complete=TaskCompleteRequest(id=item, token=token, txn=put(item.encode() or b"n")))
    if chance < 0.7:
        return TaskCommand(fail=TaskFailRequest(id=item, token=token, is_released=rng.random() < 0.3))
    if chance < 0.72:
        every = TaskSchedule(name=rng.choice("xy"), next_ms=1000 + number, task=Task(queue="a", keep_ms=20, retries=0))
        return TaskCommand(set_schedule=TaskSetScheduleRequest(schedule=every))
    if chance < 0.75:
        limits = TaskSetQueueRequest(name=rng.choice("abc"), concurrency=rng.choice([0, 2]), rate=rng.choice([0, 900]))
        return TaskCommand(set_queue=limits)
    if chance < 0.8:
        return TaskCommand(cancel=TaskCancelRequest(id=f"t{rng.randint(0, number)}"))
    if chance < 0.85:
        return pb.LeaseRevokeRequest(ID=rng.randint(1, 4))
    if chance < 0.9:
        return pb.LeaseGrantRequest(ID=rng.randint(1, 4), TTL=9)
    queues = rng.sample("abc", rng.randint(1, 3))
    return TaskCommand(work=TaskWorkRequest(worker=rng.randint(1, 4), queues=queues, capacity=rng.randint(0, 3)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", tiered(range(3)))
async def test_members_agree_regardless_of_entry_grouping_and_restarts(tmp_path: Path, seed: int) -> None:
    rng = Random(seed)
    entries = []
    first = State(tmp_path / "first")
    states = []
    ledger = first.applier.queues.ledger
    for number in range(400):
        now = SECOND + number * MILLISECOND
        requests = [a_command(rng, ledger, 3 * number + at) for at in range(rng.choice([1, 1, 3]))]
        timers = [row[1:] for row, _ in first.store.scan(b"qt", b"q" + timers_until(now)).rest()]
        next_ = dict.fromkeys("xy", now // MILLISECOND + 7)
        due = TasksDue(timers=timers, tokens=ledger.overdue(now), queues=["a", "b"], next=next_)
        requests.append(TaskCommand(due=due))
        entries.append(entry(number + 1, 10 * number + 1, requests, time=now))
        await first.feed(entries[-1:])
        states.append(state_hash(first.store))
    assert ledger.totals.number > 400
    first.close()
    together = State(tmp_path / "together", member=8)
    at = 0
    while at < len(entries):
        size = rng.randint(1, 60)
        await together.feed(entries[at : at + size])
        at = min(at + size, len(entries))
        assert state_hash(together.store) == states[at - 1], f"diverged before entry {at}"
        if rng.random() < 0.5:
            await together.store.flush()
            together.close()
            together = State(tmp_path / "together", member=8)
    together.close()


def test_retry_backoff_is_exponential_with_jitter() -> None:
    task = Task(id="a", backoff_ms=1000, backoff_max_ms=8000)
    waits = [backoff_ms(task, attempt) for attempt in range(1, 60)]
    for attempt, wait in enumerate(waits[:3]):
        assert 500 << attempt <= wait <= 1000 << attempt
    assert all(4000 <= wait <= 8000 for wait in waits[3:])
    assert len({backoff_ms(Task(id=str(number)), 1) for number in range(50)}) > 40


async def test_tasks_in_a_store_of_an_earlier_version_keep_working(tmp_path: Path) -> None:
    """Commit c3415be wrote this store. It has one running, one waiting and one delayed task."""
    with tarfile.open(Path(__file__).with_name("store-c3415be.tar.xz")) as archive:
        archive.extractall(tmp_path)
    cluster = Cluster(tmp_path / "store-c3415be")
    cluster.state.sequence = 100  # above the sequence numbers that the store has already seen
    store = cluster.state.store
    assert (store.format, store.current_revision, store.first_revision) == (schema.FORMAT_RETENTION, 7, 3)
    states = {id_: cluster.status(id_).state for id_ in ("running", "waiting", "later")}
    assert states == {"running": TaskState.RUNNING, "waiting": TaskState.WAITING, "later": TaskState.DELAYED}
    assert isinstance(await cluster.complete(Delivery(task_id="running", number=3)), TaskCompleteResponse)
    assert [one.task_id for one in cluster.assigned] == ["waiting"]
    assert store.format == schema.FORMAT_RETENTION  # the earlier version can still open it
    subscription = Subscription(name="s", key=b"k", range_end=b"l")
    assert isinstance(
        await cluster.ask(set_subscription=TaskSetSubscriptionRequest(subscription=subscription)), AppliedResult
    )
    assert store.format == schema.FORMAT_SUBSCRIPTIONS
    cluster.state.close()


async def test_acknowledged_messages_leave_no_rows(cluster: Cluster) -> None:
    await cluster.state.apply(await feed_of_two(cluster))
    [first] = cluster.assigned
    await cluster.state.apply(
        ack(Delivery(task_id="other", number=first.number), Delivery(task_id=first.task_id, number=99))
    )
    assert cluster.assigned == [first]
    await cluster.state.apply(ack(first, first))
    await cluster.state.apply(ack(first, cluster.assigned[1]))
    assert {row[1:2] for row, _ in cluster.state.store.scan(b"q", b"r").rest()} == {b"n", b"o", b"q"}
    assert cluster.state.store.task_bytes == 0


async def test_an_acknowledged_task_is_done_and_kept(cluster: Cluster) -> None:
    await cluster.work()
    await cluster.submit(Task(id="a", queue="q"))
    await cluster.state.apply(ack(*cluster.assigned))
    assert cluster.status("a").state == TaskState.DONE


async def test_lagging_member_does_not_deliver_an_already_acknowledged_message(
    cluster: Cluster, tmp_path: Path
) -> None:
    await cluster.state.apply(await feed_of_two(cluster))
    behind = Cluster(tmp_path / "behind")
    await behind.state.apply(await feed_of_two(behind), ack(*cluster.assigned))
    behind.state.close()
    assert [one.task_id.rpartition("/")[2] for one in behind.assigned] == ["3.0"]


async def test_a_command_of_a_newer_version_stops_the_member(cluster: Cluster) -> None:
    with pytest.raises(UnknownRequest):
        await cluster.state.apply(TaskCommand.FromString(b"\xfa\x07\x00"))
