"""Checks a step's changes: the user must be permitted to make each, and task IDs must not collide across queues."""

import re
from collections.abc import Iterator, Mapping
from typing import Any

from kvstore.pb import rpc_pb2 as rpc
from kvstore.pb import tasks_pb2 as pb
from tests.sim.properties.isolation.model import RESERVED_IDS, User, is_subscription
from tests.sim.properties.isolation.task_requests import scheduled_id
from tests.sim.properties.isolation.world import Call, Finding, State, World


def changed[K: (str, bytes)](before: Mapping[K, Any], after: Mapping[K, Any]) -> Iterator[tuple[K, Any, Any]]:
    """Yield the name, the old value and the new value of each difference. A missing value is None."""
    for name in sorted({*before, *after}) if before is not after else ():
        if before.get(name) != after.get(name):
            yield name, before.get(name), after.get(name)


def new_tasks(before: State, after: State) -> list[pb.Task]:
    """Return the tasks that the step created, including any that reuse the ID of a task removed in the same step."""
    changes = changed(before.tasks, after.tasks)
    return [new.task for _, old, new in changes if new is not None and (old is None or old.task != new.task)]


class Writes:
    """Checks each step's changes. In all methods, `user` is the step's caller, or None if only time passed."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._group_queues: dict[str, str] = {}  # for a task with `then`, the queue of its group's last task
        self._submitted: dict[tuple[str, str], bytes] = {}  # payloads, by queue and requested ID
        self._cancelled: set[bytes] = set()  # payloads of cancelled tasks, which may still be running

    def check(self, before: State, user: User | None, ended: list[Call]) -> None:
        """Check all changes since `before`. `ended` lists the calls that finished during the step."""
        for call in ended:
            if call.request.method == "Tasks/Cancel" and call.exchange.error is None:
                self._cancelled.add(before.tasks[call.request.message.id].task.payload)
        self._check_keys(before, user, ended)
        self._check_leases(before, user)
        self._check_tasks(before, user)
        self._check_schedules(before, user, ended)
        if user is not None:
            self._check_settings(before, user)

    def _check_keys(self, before: State, user: User | None, ended: list[Call]) -> None:
        world = self._world
        contenders = [call.user for call in ended if call.request.method in ("Lock/Lock", "Election/Campaign")]
        accepted = [call.request for call in ended if call.exchange.error is None]
        txns = [one.message for one in accepted if one.method == "KV/Txn"]
        txns += [one.message.txn for one in accepted if one.method in ("Tasks/Submit", "Tasks/Complete")]
        records = {topic + b":compared": topic + b"/" for txn in txns for topic in _compared_topics(txn)}
        for key, old, new in changed(before.keys, world.state.keys):
            has_expired = user is None and new is None and old.lease and old.lease not in world.state.leases
            is_withdrawn = new is None and any(contender.may_write(key) for contender in contenders)
            is_record = key in records and old is None and not new.value and not new.lease
            if is_record and not any(one.startswith(records[key]) for one in {*before.keys, *world.state.keys}):
                raise Finding(f"{_name(user)} made the record {key!r} of a topic without keys")
            if has_expired or is_withdrawn or is_record:
                continue
            if user is None or not user.may_write(key):
                raise Finding(f"{_name(user)} changed the key {key!r}")
            if new and new.lease != (old and old.lease) and not world.may_control_worker(user, new.lease):
                raise Finding(f"{user.name} attached a key to the lease of {world.owners[new.lease]}'s worker")

    def _check_leases(self, before: State, user: User | None) -> None:
        world = self._world
        for lease in sorted({*before.leases} - {*world.state.leases}):
            if user is not None and not (user.exists and world.may_control_worker(user, lease)):
                raise Finding(f"{user.name} revoked the lease {lease}")
            world.owners.pop(lease, None)
        if user is None:  # only the member's own worker gets a lease without a call
            world.owners |= dict.fromkeys({*world.state.leases} - {*before.leases}, "root")

    def _check_tasks(self, before: State, user: User | None) -> None:
        world = self._world
        changes = list(changed(before.tasks, world.state.tasks))
        # A group's last task may change whenever another task of the group changes. It may also change some time after
        # another task of the group was dead-lettered or cancelled.
        causes = [old for _, old, _ in changes if old is not None]
        causes += [status for status in before.tasks.values() if status.state in (pb.FAILED, pb.CANCELLED)]
        groups = {(status.task.then, self._group_queues.get(status.task.id)) for status in causes}
        for id_, old, new in changes:
            if old is None or (new is not None and new.task != old.task):
                self._check_new_task(before, user, new.task)
                continue
            if new is None:
                world.deliveries.pop(id_, None)
            elif new.progress not in ("", old.progress, *world.progress_texts) and new.state != pb.BLOCKED:
                raise Finding(f"the progress of {id_} was set by a stream that does not hold the task")
            if (id_, old.task.queue) not in groups and not self._may_change_task(before, user, old, new):
                now = "removed" if new is None else pb.TaskState.Name(new.state)
                raise Finding(f"{_name(user)} changed the task {id_} of the queue {old.task.queue}, which is now {now}")

    def _check_new_task(self, before: State, user: User | None, task: pb.Task) -> None:
        is_scheduled = user is None and any(one.task.payload == task.payload for one in before.schedules.values())
        if is_scheduled or is_subscription(task.queue):
            return
        if task.HasField("failure"):  # the permissions were checked when the failed task was submitted
            sources = [*before.tasks.values(), *before.schedules.values(), *self._world.state.tasks.values()]
            handlers = {(one.task.queue, one.task.on_failure.queue, one.task.on_failure.payload) for one in sources}
            if (task.failure.queue, task.queue, task.payload) not in handlers:
                raise Finding(f"no task of the queue {task.failure.queue} has the failure handler {task.id}")
            return
        queues = [task.queue]
        if task.then in self._world.state.tasks:
            queues.append(self._world.state.tasks[task.then].task.queue)
            self._group_queues[task.id] = queues[-1]
        if user is None or not all(map(user.may_write_queue, queues)):
            raise Finding(f"{_name(user)} made the task {task.id}, which needs write on {queues}")

    def _may_change_task(self, before: State, user: User | None, old: pb.TaskStatus, new: pb.TaskStatus | None) -> bool:
        """Return whether the task's change is legitimate, ignoring changes that the task's group may have caused."""
        world = self._world
        state = None if new is None else new.state
        may_manage = user is not None and user.may_write_queue(old.task.queue)
        if old.state == pb.BLOCKED:
            return may_manage and state == pb.CANCELLED
        if user is None or (old.state, state) == (pb.WAITING, pb.RUNNING):
            return True
        if old.state != pb.RUNNING:
            return may_manage or (is_subscription(old.task.queue) and state == pb.CANCELLED)
        if may_manage and state in (pb.CANCELLED, None) and self._was_set(before, old.task.queue):
            return True  # changing or deleting a subscription cancels its running attempts
        has_lost_worker = old.worker not in world.state.leases or old.worker not in world.workers()
        is_given_back = state not in (pb.DONE, None) and (has_lost_worker or world.may_control_worker(user, old.worker))
        return is_given_back or user.may_work_on(old.task.queue, before.subscriptions)

    def _was_set(self, before: State, queue: str) -> bool:
        old = before.subscriptions.get(queue)
        new = self._world.state.subscriptions.get(queue)
        return old is not None and (new is None or new.id != old.id)

    def _check_schedules(self, before: State, user: User | None, ended: list[Call]) -> None:
        after = self._world.state
        owners = {call.request.message.owner for call in ended if call.request.method.endswith("Schedule")}
        for name, old, new in changed(before.schedules, after.schedules):
            if user is not None:
                if not all(user.may_write_queue(one.task.queue) for one in (old, new) if one is not None):
                    raise Finding(f"{user.name} changed the schedule {name}")
                if old is not None and not owners <= {"", old.owner}:
                    raise Finding(f"an app changed the schedule {name}, which it does not own")
            elif old.may_overlap and (old.task.queue, scheduled_id(old)) not in self._submitted:
                made = [task.payload for task in new_tasks(before, after)]
                if old.task.payload not in made:
                    raise Finding(f"the schedule {name} did not make its task {scheduled_id(old)}")

    def _check_settings(self, before: State, user: User) -> None:
        after = self._world.state
        for queue, old, new in changed(before.subscriptions, after.subscriptions):
            is_set = new is not None and (old is None or old.id != new.id)
            may_read = not is_set or user.may_read(new.key, new.range_end)
            if (is_set or new is None) and not (user.may_write_queue(queue) and may_read):
                raise Finding(f"{user.name} changed the subscription of {queue}")
        if (before.paused, before.auth_revision) != (after.paused, after.auth_revision) and not user.is_root:
            raise Finding(f"{user.name} changed a queue's limits, a user or a role")

    def check_submission(self, before: State, call: Call, response: Any) -> None:
        """Check the tasks of an accepted Submit or Complete: an ID is deduplicated only within the same queue."""
        tasks = call.request.message.tasks
        is_submit = call.request.method == "Tasks/Submit"
        if not tasks or not (response.ids if is_submit else response.completed and not response.repeated):
            return
        if response.repeated and not self._earlier(before, tasks[0]):
            raise Finding(f"{call}: the id {tasks[0].id} counted as a repetition of a task in another queue")
        if response.repeated:
            return
        made = {status.task.payload: id_ for id_, status in self._world.state.tasks.items()}
        for number, task in enumerate(tasks):
            id_ = made.get(task.payload)
            earlier = self._earlier(before, task)
            may_replace = any(one.state == pb.CANCELLED or one.task.payload in self._cancelled for one in earlier)
            if not (task.unique_key or may_replace) and (id_ is None) != bool(earlier):
                raise Finding(f"{call}: the task {task.id} was {'not made' if id_ is None else 'made twice'}")
            if id_ is None:
                continue
            self._submitted[task.queue, task.id or id_] = task.payload
            is_named_well = task.id in ("", id_) or id_.startswith(RESERVED_IDS)
            if not is_named_well or (is_submit and response.ids[number] != id_):
                raise Finding(f"{call}: the task {task.id} was made as {id_}, and the response is {response}")

    def _earlier(self, before: State, task: pb.Task) -> list[pb.TaskStatus]:
        """Return the existing tasks that this task duplicates."""
        payload = self._submitted.get((task.queue, task.id))
        return [
            status
            for id_, status in before.tasks.items()
            if status.task.queue == task.queue and (id_ == task.id or status.task.payload == payload)
        ]


def _compared_topics(txn: rpc.TxnRequest) -> Iterator[bytes]:
    """Yield the topics of the keys that the txn compares. The store records them, which needs no permission."""
    for compare in txn.compare:
        if topic := re.match(b"(kvstore/topics/[^/]+)/", compare.key):
            yield topic[1]
    for op in [*txn.success, *txn.failure]:
        yield from _compared_topics(op.request_txn)


def _name(user: User | None) -> str:
    return "the member" if user is None else user.name
