"""The state of one run: the users, the member's state as root sees it, the secret markers and the open calls."""

import random
import re
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from kvstore.pb import rpc_pb2 as rpc
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.kv_pb2 import KeyValue
from tests.sim.member.environment import Violation
from tests.sim.properties.isolation.member import Exchange, Member
from tests.sim.properties.isolation.model import SUBSCRIPTION_QUEUES, Role, Span, User, prefix

MARKER: Final = re.compile(rb"<secret \d+>")
AREAS: Final = (b"a/", b"b/", b"c/", b"kvstore/topics/news/")
QUEUES: Final = ("red", "green", "blue")
SUBSCRIPTIONS: Final = ("audit", "mail")
ENDED: Final = (pb.DONE, pb.FAILED, pb.CANCELLED)
EVERY_KEY: Final = (b"\0", b"\0")


class Finding(Violation):
    """The member has broken a rule of the model."""


@dataclass
class State:
    keys: dict[bytes, KeyValue] = field(default_factory=dict)
    leases: list[int] = field(default_factory=list)
    tasks: dict[str, pb.TaskStatus] = field(default_factory=dict)
    schedules: dict[tuple[str, str], pb.TaskSchedule] = field(default_factory=dict)  # by name and queue
    subscriptions: dict[str, pb.Subscription] = field(default_factory=dict)  # by queue
    paused: list[str] = field(default_factory=list)
    revision: int = 0
    auth_revision: int = 0

    @classmethod
    async def read(cls, member: Member) -> State:
        keys = await member.call("KV/Range", rpc.RangeRequest(key=b"\0", range_end=b"\0"))
        leases = await member.call("Lease/LeaseLeases", rpc.LeaseLeasesRequest())
        tasks = await member.call("Tasks/List", pb.TaskListRequest(limit=1000))
        schedules = await member.call("Tasks/Schedules", pb.TaskSchedulesRequest())
        for schedule in schedules.schedules:
            schedule.qualified_name = ""  # it changes when a namesake comes or goes
        subscriptions = await member.call("Tasks/Subscriptions", pb.TaskSubscriptionsRequest())
        queues = await member.call("Tasks/Queues", pb.TaskQueuesRequest())
        assert not tasks.more, "the run has made more tasks than fit on a page"
        return cls(
            {kv.key: kv for kv in keys.kvs},
            sorted(lease.ID for lease in leases.leases),
            {status.task.id: status for status in tasks.tasks},
            {(schedule.name, schedule.task.queue): schedule for schedule in schedules.schedules},
            {SUBSCRIPTION_QUEUES + one.name: one for one in subscriptions.subscriptions},
            [queue.name for queue in queues.queues if queue.paused],
            keys.header.revision,
            member.server.store.auth.revision,
        )

    def keys_of(self, lease: int) -> list[bytes]:
        return [key for key, kv in self.keys.items() if kv.lease == lease]

    def held_by(self, lease: int) -> list[pb.TaskStatus]:
        return [status for status in self.tasks.values() if status.state == pb.RUNNING and status.worker == lease]


@dataclass
class Request:
    """A request, and the model's expectation of whether it is allowed."""

    method: str
    message: Any
    allowed: bool | None  # None if the rules let the member either accept or reject it
    still_allowed: Callable[[], bool] | None = None  # the member must close the call once this returns False
    on_accepted: Callable[[], object] | None = None
    may_fail_late: bool = False  # the request takes effect even if the call later fails


@dataclass(eq=False)
class Call:
    user: User
    password: str  # the user's password when the call began
    request: Request
    exchange: Exchange
    may_close: bool = False  # the member has, or once had, a reason to close the call
    capacity: int = 0  # a Work stream's capacity; 0 if the model does not know it

    def __str__(self) -> str:
        return f"{self.request.method} of {self.user.name}"

    @property
    def is_entitled(self) -> bool:
        if self.request.method == "Tasks/Work" and self.password != self.user.password:
            return False
        return self.request.still_allowed is None or self.request.still_allowed()


@dataclass
class Attempt:
    """An attempt that was delivered on a Work stream."""

    task: pb.Task
    token: int
    stream: Call
    beats: int = 0
    progress: str = ""  # the last progress text that its stream sent


class World:
    def __init__(self, member: Member, rng: random.Random, has_workflows: bool = False) -> None:
        self.member = member
        self.rng = rng
        self.has_workflows = has_workflows
        self.root = User("root", roles={"root": {}})
        self.users: dict[str, User] = {}
        self.roles: dict[str, Role] = {}
        self.state = State()
        self.calls: list[Call] = []  # the open calls
        self.owners: dict[int, str] = {}  # a worker's lease -> the name of the user who owns it
        self.attempts: dict[str, Attempt] = {}  # the latest attempt of each task
        self.deliveries: Counter[str] = Counter()  # how many attempts of each task have reached a worker
        self.progress_texts: set[str] = set()  # the progress texts that an attempt's own stream has sent
        self.readers: dict[bytes, Callable[[User], bool]] = {}  # who may receive each marker
        self.keys = [self._new_key(area) for area in AREAS for _ in range(3)]
        self.spans: list[Span] = [*map(prefix, AREAS), *map(prefix, AREAS), (b"a/", b"b0"), (b"a/", b"c0")]
        self.spans += [(key, b"") for key in self.keys[::3]]

    def marker(self, may_receive: Callable[[User], bool]) -> bytes:
        """Return a new, unique text that stands for a secret. Only users for whom `may_receive` is true may see it."""
        marker = b"<secret %d>" % len(self.readers)
        self.readers[marker] = may_receive
        return marker

    def value_for(self, key: bytes) -> bytes:
        return self.marker(lambda user: user.may_read(key))

    def _new_key(self, area: bytes) -> bytes:
        key: bytes = area + self.marker(lambda user: user.may_read(key))
        return key

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def pick[T](self, options: Iterable[T], is_preferred: Callable[[T], object]) -> T:
        """Choose a preferred option most of the time, so that enough requests succeed."""
        options = list(options)
        preferred = [option for option in options if is_preferred(option)] if self.chance(0.75) else []
        return self.rng.choice(preferred or options)

    def pick_lease(self, user: User) -> int:
        return self.pick(self.state.leases or [1], lambda lease: self.may_use_lease(user, lease))

    def may_name_worker(self, user: User, lease: int) -> bool:
        """Return whether the user may run a worker on this lease.

        The lease belongs to the first user who names it in Tasks.Work. No other user may name it, not even root.
        """
        return self.owners.get(lease, user.name) == user.name

    def may_control_worker(self, user: User, lease: int) -> bool:
        return user.is_root or self.may_name_worker(user, lease)

    def may_use_lease(self, user: User, lease: int) -> bool:
        """Return whether the user may revoke the lease or attach keys to it."""
        writes_keys = not lease or all(map(user.may_write, self.state.keys_of(lease)))
        return user.exists and writes_keys and self.may_control_worker(user, lease)

    def workers(self) -> dict[int, Call]:
        """Return the open Work streams by their leases."""
        return {call.request.message.worker: call for call in self.calls if call.request.method == "Tasks/Work"}

    def has_hidden_messages(self, user: User, queues: Iterable[str]) -> bool:
        """Return whether the queues hold messages that the user may not see. Such messages close a consumer's stream.

        They can exist after a subscription's key range has changed.
        """
        return any(one.task.queue in queues and not user.may_see(one.task) for one in self.state.tasks.values())

    def is_running(self, attempt: Attempt) -> bool:
        status = self.state.tasks.get(attempt.task.id)
        if status is None or status.state != pb.RUNNING:
            return False
        return status.task == attempt.task and status.worker == attempt.stream.request.message.worker
