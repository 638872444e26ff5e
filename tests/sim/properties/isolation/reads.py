"""Checks that no response, stream message or error text contains anything that its user may not read."""

from collections.abc import Iterator
from typing import Any

from kvstore.common.queues.task_rules import qualifier_of
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.kv_pb2 import KeyValue
from tests.sim.properties.isolation.model import User, is_subscription
from tests.sim.properties.isolation.world import MARKER, Call, Finding, World


def check_markers(world: World, call: Call, received: bytes) -> None:
    """Raise if the user received a secret marker that they may not read.

    Two cases are allowed: a response may echo the request, and a list of permissions names their keys.
    """
    for marker in MARKER.findall(received):
        is_permission = any(marker in key and _may_list_permission(call, key) for key in world.keys)
        if not (world.readers[marker](call.user) or marker in call.exchange.sent or is_permission):
            raise Finding(f"{call} received {marker.decode()}, which the user may not read")


def _may_list_permission(call: Call, key: bytes) -> bool:
    if call.request.method == "Peers/Access":
        return call.user.may_write(key)
    return call.request.method == "Auth/RoleGet"


def check_response(world: World, call: Call, response: Any) -> None:
    check_markers(world, call, response.SerializeToString())
    for part in _parts(response):
        if not _may_receive(world, call.user, part):
            raise Finding(f"{call} received a {type(part).__name__} that the user may not read: {one_line(part)}")
        if isinstance(part, KeyValue | pb.Task) and not call.is_entitled:
            raise Finding(f"{call} received a {type(part).__name__} after its user or permission was gone")
    if isinstance(response, pb.TaskListResponse):
        _check_listing(world, call, response)
    _check_list(world, call, response)


def _check_list(world: World, call: Call, response: Any) -> None:
    """Check that a list has exactly what the user may see."""
    state = world.state
    user = call.user
    request = call.request.message
    listed: list[Any]
    expected: list[Any]
    match call.request.method:
        case "Tasks/Schedules":
            listed = [(one.name, one.task.queue) for one in response.schedules]
            wanted = [key for key, one in state.schedules.items() if request.owner in ("", one.owner)]
            expected = [key for key in wanted if request.name in ("", key[0]) and user.may_read_queue(key[1])]
        case "Tasks/Subscriptions":
            listed = [one.name for one in response.subscriptions]
            expected = [one.name for queue, one in state.subscriptions.items() if user.may_read_queue(queue)]
        case "Keys/Topics":
            listed = list(response.names)
            paths = [key.split(b"/") for key in state.keys if key.startswith(b"kvstore/topics/") and user.may_read(key)]
            expected = list({path[2] for path in paths if len(path) > 3})
        case "Keys/Leases":
            listed = [one.ID for one in response.leases if state.keys_of(one.ID) and one.ID not in world.owners]
            leased = [lease for lease in state.leases if state.keys_of(lease) and lease not in world.owners]
            expected = [lease for lease in leased if all(map(user.may_read, state.keys_of(lease)))]
        case _:
            return
    if sorted(listed) != sorted(expected) or getattr(response, "more", False):
        raise Finding(f"{call} listed {listed} instead of {expected}")


def one_line(message: Any) -> str:
    return " ".join(str(message).split())


def _parts(message: Any) -> Iterator[Any]:
    """Yield the message and all messages inside it, except failure handlers, which count as part of their task."""
    yield message
    for field, value in message.ListFields():
        if field.message_type is not None and field.name != "on_failure":
            for inner in [value] if hasattr(value, "ListFields") else value:
                yield from _parts(inner)


def _may_receive(world: World, user: User, part: Any) -> bool:
    match part:
        case KeyValue():
            return user.may_read(part.key)
        case pb.Task():
            return user.may_see(part)
        case pb.TaskAttempt():
            return user.may_work_on(part.task.queue, world.state.subscriptions)
        case pb.TaskQueue():
            return user.may_read_queue(part.name)
        case pb.Subscription() if part.key or part.range_end or part.pattern:
            return bool(part.key) and user.may_read(part.key, part.range_end)
    return True


def _check_listing(world: World, call: Call, response: pb.TaskListResponse) -> None:
    """Check that a listing has exactly the tasks that the user may see.

    None may be missing, because workers get a group's results from a listing.
    """
    request = call.request.message
    visible = [id_ for id_, status in world.state.tasks.items() if call.user.may_see(status.task)]
    cursor = response.after.partition("/")[2] if request.newest_first else response.after
    if cursor and cursor not in visible:
        raise Finding(f"{call} received the cursor {response.after}, a task that the user may not see")
    expected = [
        id_
        for id_ in visible
        if id_.startswith((request.prefix, qualifier_of(id_) + request.prefix))
        if request.queue in ("", world.state.tasks[id_].task.queue)
    ]
    listed = [status.task.id for status in response.tasks]
    if request.newest_first:  # such a list has only those messages that are dead letters
        tasks = world.state.tasks
        expected = [
            id_ for id_ in expected if not is_subscription(tasks[id_].task.queue) or tasks[id_].state == pb.FAILED
        ]
        if not set(listed) <= set(expected) or len(listed) != len(expected[: request.limit]):
            raise Finding(f"{call} listed {listed} of {expected}")
        return
    # A list of all of a user's tasks may omit the cancelled messages of a deleted subscription.
    left_over = {
        id_
        for id_ in expected
        if is_subscription(queue := world.state.tasks[id_].task.queue) and queue not in world.state.subscriptions
    }
    expected = [id_ for id_ in expected if id_ in listed or id_ not in left_over]
    if listed != expected[: request.limit]:
        raise Finding(f"{call} listed {listed} instead of {expected[: request.limit]}")
