"""The model of the access rules. It follows the documentation and shares no code with the product."""

from dataclasses import dataclass, field
from typing import Final

from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, PutRequest
from kvstore.pb.tasks_pb2 import Subscription, Task

QUEUE_KEYS: Final = b"kvstore/tasks/"
SUBSCRIPTION_KEYS: Final = b"kvstore/subscriptions/"
SUBSCRIPTION_QUEUES: Final = "kvstore/subscription/"
RESERVED_IDS: Final = "kvstore/id/"

Span = tuple[bytes, bytes]  # key and range_end, as in a request
Role = dict[Span, int]  # a role's permissions: span -> READ, WRITE or READWRITE


def prefix(key: bytes) -> Span:
    return key, key[:-1] + bytes([key[-1] + 1])


def bounds(key: bytes, end: bytes) -> tuple[bytes, bytes]:
    """Return the half-open interval of a span. No key of this test begins with 0xff."""
    return key, {b"": key + b"\0", b"\0": b"\xff"}.get(end, end)


def is_subscription(queue: str) -> bool:
    return queue.startswith(SUBSCRIPTION_QUEUES)


def is_cluster_queue(queue: str) -> bool:
    return queue == "kvstore/backup" or queue.startswith("kvstore/member/")


def queue_key(queue: str) -> bytes:
    """Return the key whose permissions control access to the queue."""
    if is_subscription(queue):
        return SUBSCRIPTION_KEYS + queue.removeprefix(SUBSCRIPTION_QUEUES).encode()
    return QUEUE_KEYS + queue.encode()


@dataclass(eq=False)
class User:
    """One account. A user that is deleted and added again under the same name is a different object."""

    name: str
    password: str = ""
    roles: dict[str, Role] = field(default_factory=dict)
    exists: bool = True

    @property
    def is_root(self) -> bool:
        return self.exists and "root" in self.roles

    def may_read(self, key: bytes, end: bytes = b"") -> bool:
        return self._covers(Permission.READ, *bounds(key, end))

    def may_write(self, key: bytes, end: bytes = b"") -> bool:
        return self._covers(Permission.WRITE, *bounds(key, end))

    def _covers(self, wanted: int, low: bytes, high: bytes) -> bool:
        if self.is_root or not self.exists:
            return self.is_root
        granted = [
            bounds(*span)
            for role in self.roles.values()
            for span, kind in role.items()
            if kind in (wanted, Permission.READWRITE)
        ]
        for begin, end in sorted(granted):
            if begin <= low < end:
                low = end
        return low >= high

    def may_change(self, request: PutRequest | DeleteRangeRequest) -> bool:
        span = request.key, getattr(request, "range_end", b"")
        return self.may_write(*span) and (not request.prev_kv or self.may_read(*span))

    def may_read_queue(self, queue: str) -> bool:
        return self.is_root if is_cluster_queue(queue) else self.may_read(queue_key(queue))

    def may_write_queue(self, queue: str) -> bool:
        return self.is_root if is_cluster_queue(queue) else self.may_write(queue_key(queue))

    def may_use_queue(self, queue: str) -> bool:
        return self.may_read_queue(queue) or self.may_write_queue(queue)

    def may_see(self, task: Task) -> bool:
        """Return whether the user may see the task. For a message, they must also be able to read the changed key."""
        return self.may_read_queue(task.queue) and (not is_subscription(task.queue) or self.may_read(task.payload))

    def may_see_error(self, task: Task) -> bool:
        return self.may_see(task) or (task.HasField("on_failure") and self.may_see(task.on_failure))

    def may_submit(self, task: Task) -> bool:
        """Return whether the user may submit the task.

        A failure handler in another queue reveals the task's error to that queue's readers. So submitting such a task
        also requires read permission on the task's own queue.
        """
        other = task.on_failure.queue
        may_handle = other in ("", task.queue) or (self.may_write_queue(other) and self.may_read_queue(task.queue))
        return may_handle and self.may_write_queue(task.queue)

    def may_work_on(self, queue: str, subscriptions: dict[str, Subscription]) -> bool:
        source = subscriptions.get(queue)
        reads_keys = source is None or self.may_read(source.key, source.range_end)
        return self.may_read_queue(queue) and self.may_write_queue(queue) and reads_keys
