"""The base class of the workloads."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, ClassVar, Final

from kvstore.client import Client
from kvstore.client.errors import IdempotencyKeyExpired, Overloaded, PreconditionFailed, Unavailable
from kvstore.errors import NOT_SUPPORTED_FOR_LEARNER
from kvstore.tasks import App
from tests.sim.raft.rng import SimRng
from tests.support.workloads.testbed import Testbed

OUTAGES: Final = (Unavailable, Overloaded, IdempotencyKeyExpired)  # the errors that a fault may cause in any call


class Workload:
    """A program as a user writes it, with its check. `set_up`, `run` and `check` run in one process, in this order.

    The names of its keys, queues, topics and subscriptions begin with `name`, so that any workloads can share a
    cluster. If the run has users, the workload's user has permissions for those names only.
    """

    name: ClassVar[str]
    requires: ClassVar[frozenset[str]] = frozenset()  # the conditions without which it cannot run
    excludes: ClassVar[frozenset[str]] = frozenset()  # the faults and conditions under which its promises do not hold
    marks: ClassVar[tuple[str, ...]] = ()  # the rare situations that a long range of seeds must reach
    expected_errors: ClassVar[tuple[str, ...]] = ()  # parts of the errors that it makes the library log

    def __init__(self, testbed: Testbed) -> None:
        self.testbed = testbed
        self.rng = SimRng(testbed.seed, self.name)
        self.awaited = ""  # what `until_none` is waiting for, which is reported if the run does not finish

    async def set_up(self) -> None:
        """Prepare the cluster, before the nemesis begins. The network may lose messages already."""

    async def run(self) -> None:
        """Work under faults. Return soon after `testbed.is_stopping`."""

    async def check(self) -> None:
        """Wait for the remaining work, and check the result. All workloads have run, and no request is delayed."""

    def client(self, user: str = "", **options: Any) -> Client:
        """Return a new client, which only the calling process may use. `user` may be "root"."""
        client = Client(**self.testbed.client_settings(user or self.name) | options)
        self.testbed.adopt(client, user or self.name)
        return client

    def app(self, **options: Any) -> App:
        """Return a new app, which only the calling process may use."""
        app = App(**self.testbed.client_settings(self.name) | options)
        self.testbed.adopt(app.client, self.name)
        return app

    def expect(self, condition: object, complaint: str) -> None:
        """Unlike `assert`, this also fails the run from a task's function, whose exceptions the worker catches."""
        if not condition:
            self.testbed.complain(f"{self.name}: {complaint}")

    def mark(self, name: str) -> None:
        self.expect(name in self.marks, f"no such mark: {name}")
        self.testbed.mark(name)

    async def think(self, seconds_max: float) -> None:
        await asyncio.sleep(self.rng.log_uniform(seconds_max / 100, seconds_max))

    async def until_none(self, unfinished: Callable[[], Awaitable[object]]) -> None:
        """Wait until `unfinished` returns nothing. The testbed fails a run that takes too long."""
        while left := await persistently(unfinished):
            self.awaited = f"{left!s:.1000}"
            await asyncio.sleep(0.5)
        self.awaited = ""


async def persistently[T](call: Callable[[], Awaitable[T]]) -> T:
    """Repeat a call through outages. It must be safe to repeat."""
    while True:
        try:
            return await call()
        except OUTAGES:
            await asyncio.sleep(0.3)


@contextmanager
def unless_at_a_learner() -> Iterator[None]:
    """Enclose the calls of a client that knows only one member, which refuses them if it is a learner."""
    try:
        yield
    except PreconditionFailed as error:
        if error.message != NOT_SUPPORTED_FOR_LEARNER.message:
            raise
