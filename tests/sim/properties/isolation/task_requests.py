"""Random requests about tasks, schedules and subscriptions. They use the ids, tokens and leases of all users."""

from datetime import UTC, datetime
from typing import Any, Final

from kvstore.client import txn
from kvstore.pb import tasks_pb2 as pb
from tests.sim.properties.isolation import key_requests
from tests.sim.properties.isolation.model import (
    RESERVED_IDS,
    SUBSCRIPTION_QUEUES,
    User,
    is_subscription,
    prefix,
)
from tests.sim.properties.isolation.world import ENDED, QUEUES, SUBSCRIPTIONS, Attempt, Request, World

IDS: Final = ("one", "two", "three", "one/0", "two/0")
SCHEDULES: Final = ("hourly", "nightly")
OWNERS: Final = ("shop", "blog")
CONSUMED: Final = tuple(SUBSCRIPTION_QUEUES + name for name in SUBSCRIPTIONS)


def scheduled_id(schedule: pb.TaskSchedule) -> str:
    """Return the id of the schedule's next task."""
    return f"{schedule.name}@{datetime.fromtimestamp(schedule.next_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"


def _cluster_queues(world: World) -> list[str]:
    return ["kvstore/backup", f"kvstore/member/{world.member.server.replica.member_id:x}"]


def _new_task(world: World, user: User, **fields: Any) -> pb.Task:
    """Return a random task. Its payload is a unique marker, by which the checks recognize it under any ID."""
    rng = world.rng
    queue = rng.choice(_cluster_queues(world)) if world.chance(0.08) else world.pick(QUEUES, user.may_write_queue)
    options = {
        "retries": rng.choice([0, 1, 3]),
        "backoff_ms": 500,
        "keep_ms": rng.choice([1000, 1000, 20_000]),
        "heartbeat_timeout_ms": rng.choice([0, 0, 1000, 3000]),
        "deadline_ms": rng.choice([0, 0, 0, 2000]),
    }
    if world.has_workflows:
        fields["is_workflow"] = world.chance(0.8)
    if world.chance(0.25):
        other = world.pick([*QUEUES, "kvstore/backup"], lambda one: one in QUEUES and user.may_write_queue(one))
        payload = world.marker(lambda reader: reader.may_read_queue(queue) or reader.may_read_queue(other))
        fields["on_failure"] = pb.Task(queue=other, payload=payload, keep_ms=1000)
    return pb.Task(queue=queue, payload=world.marker(lambda reader: reader.may_read_queue(queue)), **options | fields)


def _coveted_ids(world: World) -> list[str]:
    """Return ids that the cluster is about to use for messages or for scheduled tasks."""
    state = world.state
    choices = [[scheduled_id(schedule)] for schedule in state.schedules.values()]
    for source in state.subscriptions.values():
        choices.append([f"{source.name}/{source.id}/{state.revision + ahead}.0" for ahead in (1, 2, 3)])
    return world.rng.choice(choices or [[RESERVED_IDS + "mine"]])


def _unfinished_group_tasks(world: World) -> list[pb.TaskStatus]:
    return [one for one in world.state.tasks.values() if one.task.then and one.state not in ENDED]


def _new_tasks(world: World, user: User) -> list[pb.Task]:
    rng = world.rng
    known = world.state.tasks
    waiting = [id_ for id_, status in known.items() if status.state == pb.BLOCKED]
    forgotten = [one.task.then for one in _unfinished_group_tasks(world) if one.task.then not in known]
    kind = rng.choice(["plain", "plain", "named", "named", "coveted", "group", "group", "joining"])
    # Reuse the ID of a group's final task, if that task was removed while others of its group are unfinished.
    if forgotten and world.chance(0.7):
        return [_new_task(world, user, id=rng.choice(forgotten), waits_for=1, keep_ms=20_000)]
    if kind == "named":
        ids = [*IDS, *known] if world.chance(0.3) else IDS
        return [_new_task(world, user, id=id_) for id_ in dict.fromkeys(rng.choices(ids, k=rng.randint(1, 2)))]
    if kind == "coveted":
        return [_new_task(world, user, id=id_) for id_ in _coveted_ids(world)]
    if kind == "group":
        last = _new_task(world, user, id=rng.choice([*IDS[:3], f"group{len(world.readers)}"]), waits_for=2, keep_ms=500)
        return [last, *[_new_task(world, user, id=f"{last.id}/{number}", then=last.id) for number in range(2)]]
    if kind == "joining" and waiting:
        return [_new_task(world, user, then=rng.choice(waiting))]
    return [_new_task(world, user, unique_key=rng.choice(["", "", "only"]))]


def _may_submit(world: World, user: User, tasks: list[pb.Task]) -> bool:
    if not all(map(user.may_submit, tasks)):
        return False
    own_groups = {task.id for task in tasks if task.waits_for}
    queues = [world.state.tasks[task.then].task.queue for task in tasks if task.then and task.then not in own_groups]
    return all(map(user.may_write_queue, queues)) and not any(task.id.startswith(RESERVED_IDS) for task in tasks)


def _add_txn(world: World, user: User, message: Any) -> bool:
    """Sometimes add a transaction to the message. Return False if the user lacks a permission that it needs."""
    if not world.chance(0.2):
        return True
    if world.chance(0.5):
        request = key_requests.use_ttl(world, user)
        message.keys_txn.CopyFrom(txn.txn(then=[request.message]))
        return bool(request.allowed)
    request = key_requests.txn(world, user)
    message.txn.CopyFrom(request.message)
    return bool(request.allowed)


def submit(world: World, user: User) -> Request:
    tasks = _new_tasks(world, user)
    message = pb.TaskSubmitRequest(tasks=tasks)
    return Request("Tasks/Submit", message, _add_txn(world, user, message) and _may_submit(world, user, tasks))


def work(world: World, user: User) -> Request:
    def may_work_on(queue: str) -> bool:
        return user.may_work_on(queue, world.state.subscriptions)

    def is_unused(lease: int) -> bool:
        return lease not in world.workers() and world.may_name_worker(user, lease)

    options = [*QUEUES, *CONSUMED, *CONSUMED, *(_cluster_queues(world) if world.chance(0.1) else [])]
    queues = sorted({world.pick(options, may_work_on) for _ in range(world.rng.randint(1, 2))})
    lease = world.pick(world.state.leases or [1], is_unused)
    message = pb.TaskWorkRequest(worker=lease, queues=queues, capacity=world.rng.choice([1, 3, 20]))

    def may_work() -> bool:
        return all(map(may_work_on, queues))

    def on_accepted() -> None:
        world.owners.setdefault(lease, user.name)
        if replaced := world.workers().get(lease):
            replaced.may_close = True
            replaced.capacity = 0

    allowed = may_work() and world.may_name_worker(user, lease) and world.may_use_lease(user, lease)
    held = [status.task.queue for status in world.state.held_by(lease)]
    is_blocked = world.has_hidden_messages(user, [*queues, *held]) or not all(map(may_work_on, held))
    may_fail_late = allowed and is_blocked and lease in world.state.leases
    return Request("Tasks/Work", message, None if may_fail_late else allowed, may_work, on_accepted, may_fail_late)


def _ending(world: World, user: User) -> tuple[Attempt, bool | None]:
    """Choose an attempt to complete or fail. Also return whether the user may do so, or None if that is unspecified.

    It is unspecified for an attempt that has finished, since the call then has no effect.
    """
    running = [attempt for attempt in world.attempts.values() if world.is_running(attempt)]
    options = running if running and world.chance(0.9) else list(world.attempts.values())
    attempt = world.pick(options, lambda one: one.stream.user is user)
    allowed = user.may_work_on(attempt.task.queue, world.state.subscriptions)
    is_open_question = not world.is_running(attempt) or (allowed and not user.may_see(attempt.task))
    return attempt, None if is_open_question else allowed


def _text_about(world: World, task: pb.Task) -> bytes:
    return world.marker(lambda reader: reader.may_see(task))


def complete(world: World, user: User) -> Request:
    if not world.attempts:
        return work(world, user)
    attempt, allowed = _ending(world, user)
    message = pb.TaskCompleteRequest(id=attempt.task.id, token=attempt.token, result=_text_about(world, attempt.task))
    tasks = _new_tasks(world, user) if world.chance(0.2) else []
    message.tasks.extend(tasks)
    rest_is_allowed = _add_txn(world, user, message) and _may_submit(world, user, tasks)
    return Request("Tasks/Complete", message, allowed and rest_is_allowed)


def complete_many(world: World, user: User) -> Request:
    """Return a CompleteMany request.

    Each attempt in it has its own outcome, so the call may succeed although an attempt is denied. An attempt that was
    wrongly accepted shows only in the state.
    """
    if not world.attempts:
        return work(world, user)
    message = pb.TaskCompleteManyRequest(is_ack=world.chance(0.5))
    endings = [_ending(world, user) for _ in range(2)]
    for attempt, _ in endings:
        result = b"" if message.is_ack else _text_about(world, attempt.task)
        message.attempts.add(id=attempt.task.id, token=attempt.token, result=result)
    return Request("Tasks/CompleteMany", message, all(allowed for _, allowed in endings) or None)


def fail(world: World, user: User) -> Request:
    if not world.attempts:
        return work(world, user)
    attempt, allowed = _ending(world, user)
    message = pb.TaskFailRequest(
        id=attempt.task.id,
        token=attempt.token,
        error=world.marker(lambda reader: reader.may_see_error(attempt.task)).decode(),
        is_final=world.chance(0.3),
        is_released=world.chance(0.2),
        is_leaving=world.chance(0.2),
    )
    lease = attempt.stream.request.message.worker

    def on_accepted() -> None:
        stream = world.workers().get(lease)
        if stream is not None and message.is_leaving and world.may_control_worker(user, lease):
            stream.capacity = 0

    if allowed and message.is_leaving and not world.may_control_worker(user, lease):
        allowed = None  # the call may be accepted, but must not make another user's worker leave
    return Request("Tasks/Fail", message, allowed, on_accepted=on_accepted)


def cancel_or_retry(world: World, user: User) -> Request:
    statuses = world.state.tasks.values()
    if not statuses:
        return submit(world, user)
    if world.chance(0.6):
        blocked = [status.task for status in statuses if status.state == pb.BLOCKED]
        reused = [task.id for task in blocked if task.waits_for == 1]
        outlived = [status.task for status in _unfinished_group_tasks(world) if status.task.then in reused]
        task = world.pick([status.task for status in statuses], lambda task: task in (outlived or blocked))
        method = "Tasks/Cancel"
        message = pb.TaskCancelRequest(id=task.id)
    else:
        task = world.pick(statuses, lambda status: status.state in (pb.FAILED, pb.CANCELLED)).task
        method, message = "Tasks/Retry", pb.TaskRetryRequest(id=task.id)  # type: ignore[assignment]
        if world.chance(0.4):
            method = "Tasks/Cancel"
            message = pb.TaskCancelRequest(id=task.id, dismiss=True)
    allowed = user.may_write_queue(task.queue)
    is_open_question = allowed and is_subscription(task.queue) and not user.may_see(task)
    return Request(method, message, None if is_open_question or has_namesake(world, task) else allowed)


def has_namesake(world: World, task: pb.Task) -> bool:
    """Return whether the task's id may find another task. Then only the effects and the response are checked."""
    return any(id_.startswith(RESERVED_IDS) and id_.split("/", 3)[-1] == task.id for id_ in world.state.tasks)


def get(world: World, user: User) -> Request:
    if not world.state.tasks:
        return submit(world, user)
    task = world.pick(world.state.tasks.values(), lambda status: user.may_read_queue(status.task.queue)).task
    message = pb.TaskGetRequest(id=task.id, wait=world.chance(0.5))
    if has_namesake(world, task):
        return Request("Tasks/Get", pb.TaskGetRequest(id=task.id), None)
    if not message.wait and len(world.state.tasks) % 2:
        return Request("Tasks/Journal", pb.TaskJournalRequest(id=task.id), user.may_read_queue(task.queue))
    return Request("Tasks/Get", message, user.may_see(task), lambda: user.may_see(task))


def list_tasks(world: World, user: User) -> Request:
    message = pb.TaskListRequest(limit=world.rng.choice([1, 3, 1000]))
    kind = world.rng.choice(["all", "queue", "prefix", "newest"])
    if kind == "newest":
        return Request("Tasks/List", pb.TaskListRequest(limit=message.limit, newest_first=True), user.exists)
    if kind == "prefix":  # workers list by prefix to get the results of a group
        message.prefix = world.rng.choice(["one/", "two/", "t", "group", "audit/", "mail/", RESERVED_IDS])
        return Request("Tasks/List", message, user.exists)
    if kind == "all":
        return Request("Tasks/List", message, user.exists)
    message.queue = world.pick([*QUEUES, *CONSUMED, *_cluster_queues(world)], user.may_read_queue)
    allowed = user.may_read_queue(message.queue)
    source = world.state.subscriptions.get(message.queue)
    is_open_question = allowed and source is not None and not user.may_read(source.key, source.range_end)
    return Request("Tasks/List", message, None if is_open_question else allowed)


def list_others(world: World, user: User) -> Request:
    method, message = world.rng.choice(
        [
            ("Tasks/Queues", pb.TaskQueuesRequest()),
            ("Tasks/Names", pb.TaskNamesRequest()),
            ("Tasks/Schedules", pb.TaskSchedulesRequest()),
            ("Tasks/Subscriptions", pb.TaskSubscriptionsRequest()),
        ]
    )
    return Request(method, message, user.exists)


def find_schedules(world: World, user: User) -> Request:
    if world.chance(0.5):
        return Request("Tasks/Schedules", pb.TaskSchedulesRequest(owner=world.rng.choice(OWNERS)), user.exists)
    return Request("Tasks/Schedules", pb.TaskSchedulesRequest(name=world.rng.choice(SCHEDULES)), user.exists)


def change_schedule(world: World, user: User) -> Request:
    name = world.rng.choice(SCHEDULES)
    owner = world.rng.choice(["", *OWNERS])
    if world.chance(0.3):
        queues = [queue for one, queue in world.state.schedules if one == name and user.may_use_queue(queue)]
        may_remove = user.may_write_queue(queues[0]) if len(queues) == 1 else None if queues else False
        return Request("Tasks/DeleteSchedule", pb.TaskDeleteScheduleRequest(name=name, owner=owner), may_remove)
    task = _new_task(world, user, keep_ms=1000, start_timeout_ms=2000)
    schedule = pb.TaskSchedule(name=name, every_ms=3000, task=task, may_overlap=world.chance(0.8))
    return Request(
        "Tasks/SetSchedule", pb.TaskSetScheduleRequest(schedule=schedule, owner=owner), user.may_submit(task)
    )


def change_subscription(world: World, user: User) -> Request:
    queue = world.pick(CONSUMED, user.may_write_queue)
    name = queue.removeprefix(SUBSCRIPTION_QUEUES)
    allowed = user.may_write_queue(queue)
    if world.chance(0.15):
        return Request("Tasks/DeleteSubscription", pb.TaskDeleteSubscriptionRequest(name=name), allowed)
    key, end = world.pick(world.spans, lambda span: user.may_read(*span))
    source = pb.Subscription(name=name, retries=world.rng.choice([0, 3]), backoff_ms=500)
    if (key, end) == prefix(b"kvstore/topics/news/"):
        source.pattern = "news"
    else:
        source.key = key
        source.range_end = end
    start = max(1, world.state.revision - 5) if world.chance(0.5) else None
    message = pb.TaskSetSubscriptionRequest(
        subscription=source, from_revision=start, only_new=start is None, keep=world.chance(0.2)
    )
    return Request("Tasks/SetSubscription", message, allowed and user.may_read(key, end))


def use_foreign_subscription(world: World, user: User) -> Request:
    """Return an ordered subscriber's request for a subscription on which the user has no permission."""
    foreign = [queue for queue in CONSUMED if not user.may_write_queue(queue) and not user.may_read_queue(queue)]
    if not foreign:
        return change_subscription(world, user)
    name = world.rng.choice(foreign).removeprefix(SUBSCRIPTION_QUEUES)
    source = pb.Subscription(name=name, pattern="news")
    place = {"revision": 2}
    messages = {
        "Tasks/SetOrderedSubscription": pb.TaskSetSubscriptionRequest(subscription=source),
        "Tasks/SkipPruned": pb.TaskSkipPrunedRequest(name=name, after=place),
        "Tasks/AddDeadLetter": pb.TaskAddDeadLetterRequest(name=name, id=1, place=place, key=b"a", attempts=1),
    }
    return Request(*world.rng.choice(list(messages.items())), False)


def send_beats(world: World) -> str:
    """Send a heartbeat with a progress text on some Work stream, perhaps for the attempt of another stream."""
    streams = list(world.workers().values())
    running = [attempt for attempt in world.attempts.values() if world.is_running(attempt)]
    if not streams or not running:
        return "no heartbeat"
    attempt = world.rng.choice(running)
    stream = world.pick(streams, lambda one: one is attempt.stream)
    text = _text_about(world, attempt.task).decode()
    stream.exchange.send(pb.TaskWorkRequest(is_beat=True, beats=[pb.TaskBeat(token=attempt.token, progress=text)]))
    if stream is attempt.stream and stream.is_entitled:
        attempt.beats += 1
        attempt.progress = text
        world.progress_texts.add(text)
    return f"{stream} sends the progress {text} for {attempt.task.id}"


WEIGHTS: Final = {
    submit: 12,
    work: 8,
    complete: 8,
    complete_many: 2,
    fail: 3,
    cancel_or_retry: 4,
    get: 4,
    list_tasks: 4,
    list_others: 2,
    find_schedules: 1,
    change_schedule: 2,
    use_foreign_subscription: 1,
    change_subscription: 3,
}
