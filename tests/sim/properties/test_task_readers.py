"""Whatever lists, counts or selects tasks agrees with a scan of all tasks, with every option and in every state."""

import asyncio
from collections import Counter
from itertools import product
from random import Random
from typing import get_type_hints
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.client.task_states import FINISHED
from kvstore.client.tasks import TaskFilters
from kvstore.contrib.celery import queues as celery_queues
from kvstore.kvctl.commands.task.control import task_dismiss, task_retry
from kvstore.operations.gateway.metrics.tasks import task_metrics
from kvstore.pb.tasks_pb2 import TaskState
from kvstore.queues.services.tasks import lists
from kvstore.tasks import App
from kvstore.tasks.worker.until_empty import EmptyQueueWatcher
from kvstore.tasks.workflows.check import check_runs
from tests.kvstore.queues.state.task_index import assert_index_matches
from tests.kvstore.store.services.member import RunningMember
from tests.sim.properties.random_tasks import CUSTOMERS, NAMES, OPTIONS, QUEUES, RandomTasks
from tests.support.seed import simulated
from tests.support.waiting import WAIT_SECONDS

STEPS = 25  # in each round
ROUNDS_MIN = 10
ROUNDS_MAX = 100
STATES = [state.name.lower() for state in TaskState.DESCRIPTOR.values if state.number]
TRAITS = ("is_suspended", "is_astray", "waits_for_key", "parent")  # fields of TaskInfo that some task must have
COUNTED_STATES = {"waiting": "waiting", "delayed": "delayed", "running": "running", "dead": "failed"}
FILTERS = {
    "queue": lambda task, queue: task.queue == queue,
    "state": lambda task, state: task.is_suspended if state == "suspended" else task.state == state,
    "prefix": lambda task, prefix: task.id.startswith(prefix),
    "name": lambda task, name: task.name == name,
    "parent": lambda task, parent: task.parent == parent,
    "only_workflows": lambda task, _: task.is_workflow,
    "since": lambda task, seconds: task.submitted_ms >= seconds * 1000,
    "until": lambda task, seconds: task.submitted_ms < seconds * 1000,
    "text": lambda task, text: text.encode() in task.payload,
    "key": lambda task, key: task.key == key,
    "only_astray": lambda task, _: task.is_astray,
}


def matching(tasks, **filters):
    return [task for task in tasks if all(FILTERS[name](task, value) for name, value in filters.items())]


def ids_of(tasks):
    return sorted(task.id for task in tasks)


def is_unfinished(task):
    return task.state not in FINISHED or task.is_astray


def draw_filters(rng, tasks):
    times = [task.submitted_ms // 1000 for task in tasks] or [1]
    # A list by parent has only the children of the newest run with that id, so ids that are reused are left out.
    parents = [task.parent for task in tasks if task.parent and not task.parent.startswith("id-")]
    values = {
        "queue": QUEUES,
        "state": [*STATES, "suspended"],
        "prefix": ["a", "b-1", "id-"],
        "name": NAMES,
        "parent": parents or ["unknown"],
        "only_workflows": [True],
        "since": times,
        "until": times,
        "text": CUSTOMERS,
        "key": ["key-1", "key-2", "key"],
        "only_astray": [True],
    }
    names = rng.sample(list(get_type_hints(TaskFilters)), rng.randint(1, 3))
    return {name: rng.choice(values[name]) for name in names}


async def check_lists(world, _app):
    rng = world.rng
    tasks = world.scan()
    selections = [{}, *[{"queue": queue} for queue in QUEUES], *[{"state": state} for state in STATES]]
    selections += [{"key": "key-1"}, {"only_astray": True}]
    selections += [draw_filters(rng, tasks) for _ in range(10)]
    for filters, newest_first in product(selections, [True, False]):
        expected = matching(tasks, **filters)
        can_be_by_id = set(filters) <= {"queue", "state", "prefix"} and filters.get("state") != "suspended"
        if can_be_by_id and not newest_first:
            expected.sort(key=lambda task: task.id)

        limit = len(expected) // rng.randint(1, 4) + 1
        listed = []
        after = ""
        for _ in range(len(tasks) + 1):
            page, after = await world.client.tasks.find(newest_first=newest_first, limit=limit, after=after, **filters)
            assert len(page) <= limit
            listed += page
            if not after:
                break
        assert ids_of(listed) == ids_of(expected), filters
        assert (listed, after) == (expected, ""), filters


async def check_key_holders(world, _app):
    tasks = world.scan()
    for task in tasks:
        if task.waits_for_key:
            info = await world.client.tasks.get(task.id, with_key_holders=True)
            rivals = list(filter(is_unfinished, matching(tasks, queue=task.queue, key=task.key)))
            started = [rival for rival in rivals if rival.state == "running" or rival.is_suspended or rival.is_astray]
            not_held_back = [rival for rival in rivals if not rival.waits_for_key]
            assert set(ids_of(started)) <= set(info.key_holders) <= set(ids_of(not_held_back))
            assert len(info.key_holders) == info.key_holder_count > 0


async def check_counts(world, app):
    server = world.server
    tasks = world.scan()
    counts = Counter((task.queue, task.state) for task in tasks)
    infos = {info.name: info for info in await world.client.tasks.queues()}
    metrics = {metric.name: metric.series for metric in task_metrics(server.tasks.ledger, server.log_time())}
    gauges = dict(metrics["kvstore_tasks"])
    behind = {queue: value for (queue,), value in metrics["kvstore_tasks_behind_key"]}
    for queue in QUEUES:
        info = infos.get(queue)
        for label, state in COUNTED_STATES.items():
            assert (getattr(info, label) if info else 0) == counts[queue, state], (queue, label)
            assert gauges.get((queue, label), 0) == counts[queue, state], (queue, label)

        # Each key offers one task unless it is at its limit. After the limit was lowered, it may still offer one.
        keyed = [task for task in matching(tasks, queue=queue, state="waiting") if task.key]
        open_keys = {task.key for task in keyed if not task.waits_for_key}
        assert len(open_keys) <= len(keyed) - behind.get(queue, 0) <= len({task.key for task in keyed})

        messages, _consumers = await celery_queues.count(world.client, queue)
        assert messages == counts[queue, "waiting"]

        states_of_work = ["running"] if info and info.paused else ["running", "waiting", "delayed"]
        has_work = await EmptyQueueWatcher(app, [queue], {}, asyncio.Event())._poll_for_work()
        assert has_work == any(counts[queue, state] for state in states_of_work)
    assert_index_matches(server.store)  # includes the bytes that quotas count


async def check_replay(world, app):
    runs = [task for task in world.scan() if task.is_workflow and is_unfinished(task) and task.state != "blocked"]
    queue = world.rng.choice(QUEUES)
    assert ids_of([run async for run in check_runs(app, [queue])]) == ids_of(matching(runs, queue=queue))
    runs_of_app = [run for run in runs if run.queue == QUEUES[1] or run.name == NAMES[0]]
    assert ids_of([run async for run in check_runs(app)]) == ids_of(runs_of_app)


async def check_cancel_all(world, _app):
    tasks = world.scan()
    filters = draw_filters(world.rng, tasks)
    if filters.get("state") in FINISHED:
        filters["state"] = "waiting"
    selected = filter(is_unfinished, matching(tasks, **filters))
    result = await world.client.tasks.cancel_all(force=True, **filters)
    assert sorted([*result.ids, *result.reasons]) == ids_of(selected), filters
    assert all(task.parent for task in tasks if task.id in result.reasons)
    assert {task.state for task in world.scan() if task.id in result.ids} <= {"cancelled", "running"}


async def check_delete_all(world, _app):
    tasks = world.scan()
    filters = draw_filters(world.rng, tasks)
    selected = {task.id for task in matching(tasks, **filters)}
    parts = {task.id for task in tasks if task.parent or task.then}  # these may go with their run or group
    result = await world.client.tasks.delete_all(**filters)
    assert selected <= {*result.ids, *result.reasons} <= selected | parts, filters
    assert ids_of(deleted_since(world, tasks)) == sorted(result.ids), filters
    assert result.astray == {task.id for task in tasks if task.is_astray and task.id in result.ids}


def deleted_since(world, tasks):
    """Return those of the tasks that no longer exist. A successor may have taken the id of such a task."""
    remaining = {(task.id, task.submitted_ms) for task in world.scan()}
    return [task for task in tasks if (task.id, task.submitted_ms) not in remaining]


async def check_dead_letter_commands(world, _app):
    queue = world.rng.choice(QUEUES)
    dead_letters = matching(world.scan(), queue=queue, state="failed")
    session = Mock(client=world.client)
    await world.rng.choice([task_retry, task_dismiss])(session, queue=queue, select_all=True)
    _document, printed = session.show.call_args.args
    assert printed == str(len(dead_letters))
    assert not matching(world.scan(), queue=queue, state="failed")


async def check_celery_purge(world, _app):
    queue = world.rng.choice(QUEUES)
    await world.client.tasks.set_queue(queue, paused=True)  # or a task could start when another frees its key
    await celery_queues.purge(world.client, queue)
    # A run must still compensate, and the purge may have unblocked a final task.
    left = [task for task in matching(world.scan(), queue=queue) if not task.is_workflow and not task.group_size]
    assert not ids_of(task for task in left if task.state in ("waiting", "delayed"))
    await world.client.tasks.set_queue(queue, paused=False)


READERS = (check_counts, check_lists, check_key_holders, check_replay)
BULK_COMMANDS = (check_dead_letter_commands, check_delete_all, check_cancel_all, check_celery_purge)


async def workflow(customer: str) -> None:
    pass


@pytest.mark.parametrize("seed", simulated("TASK_READERS_SEED", further=[2, 3], in_a_row=10))
async def test_readers_agree_with_a_scan(seed, tmp_path, monkeypatch):
    # The test fires the timers itself, so that nothing changes between a scan and a list.
    monkeypatch.setattr("tests.kvstore.store.services.member.TaskClock", Mock(return_value=AsyncMock()))
    rng = Random(seed)
    uncovered = {*OPTIONS, *STATES, *TRAITS}
    async with RunningMember(tmp_path / "state") as member, App(member.url, timeout=WAIT_SECONDS) as app:
        app.workflow(name=NAMES[0], queue=QUEUES[1])(workflow)
        world = RandomTasks(member.server, app.client, rng)
        await world.replace_worker()
        for round_number in range(1, ROUNDS_MAX + 1):
            for _ in range(STEPS):
                await world.step()
            uncovered -= world.accepted_options
            for task in world.scan():
                uncovered -= {task.state, *[trait for trait in TRAITS if getattr(task, trait)]}

            # With low limits, these few tasks take the paths of a large store.
            monkeypatch.setattr(lists, "SORTED_MAX", rng.choice([5, 5000, 5000]))
            monkeypatch.setattr(lists, "LOOKED_MAX", rng.choice([40, 5000]))
            for check in (*READERS, BULK_COMMANDS[round_number % len(BULK_COMMANDS)]):
                await check(world, app)
            if round_number >= ROUNDS_MIN and not uncovered:
                break
    assert not uncovered, "no task had these options or states"
