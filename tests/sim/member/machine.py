"""Replaces what members and programs take from their machine: sockets, clocks, random numbers, threads, processes."""

import asyncio
import gc
import random
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, patch

from kvstore.rpc.server.acceptor import Acceptor
from kvstore.rpc.server.listener import Server
from kvstore.tasks.processes.keeper import Keeper
from raft.testing.loop import _PROCESS, SECOND, SimLoop
from tests.sim.member.clocks import WALL
from tests.sim.member.tcp import Tcp
from tests.sim.member.threads import Threads


class _NumberedTask(asyncio.Task[Any]):
    """A task whose place in a set, such as the result of `asyncio.wait`, does not depend on its address."""

    def __init__(self, numbers: Iterator[int], loop: SimLoop, coroutine: Any, **options: Any) -> None:
        context: Context | None = options.get("context")
        if context is not None and _PROCESS not in context:  # an empty context must not escape from its process
            context.run(_PROCESS.set, loop.current)
        self.process = loop.current if context is None else context[_PROCESS]
        self._number = next(numbers)
        super().__init__(coroutine, loop=loop, **options)
        loop.every_task.append(self)
        self.has_told_its_waiters = False
        self.add_done_callback(self._note_end, context=self.process.context)

    def _note_end(self, _: object) -> None:
        """A waiter may look at the exception only after its own cleanup, and its process may be paused or killed."""
        if self._log_traceback:
            self._loop.call_later(0.5, setattr, self, "has_told_its_waiters", True)

    def __hash__(self) -> int:
        return self._number


@contextmanager
def simulated_machine(loop: SimLoop, tcp: Tcp, threads: Threads, seed: int) -> Iterator[None]:
    """Enclose a whole run, including `SimLoop.bury`."""

    def add_port(server: Server, address: str, tls: object) -> int:
        tcp.listen(address, partial(Acceptor, server.shared))
        return int(address.rpartition(":")[2])

    def start_thread(pool: object, call: Callable[[], Callable[[], None]]) -> None:
        def work() -> None:
            report = call()
            report()

        loop.current.spawn(threads.run(work))

    def draw(name: str, *arguments: Any) -> Any:
        return getattr(unseeded if threads.is_outside else rng, name)(*arguments)

    unseeded = random.Random()
    loop.set_task_factory(partial(_NumberedTask, count()))
    rng = random.Random(seed)
    with (
        patch("kvstore.rpc._chosen", ["native"]),
        patch("kvstore.rpc.client.dialer.connect", tcp.connect),
        patch("kvstore.rpc.server.native.can_listen", AsyncMock()),
        patch.object(Server, "add_port", add_port),
        patch.object(Keeper, "_start", lambda _: None),  # it is needed only while a task blocks the event loop
        patch("kvstore.client.topics.session.loop_thread", lambda: SimpleNamespace(loop=loop)),
        patch("kvstore.tasks.threads.Threads.start", start_thread),
        patch("time.sleep", threads.sleep),
        patch("concurrent.futures.Future.result", lambda future, timeout=None: threads.result_of(future, timeout)),
        patch("time.monotonic", loop.time),
        patch("kvstore.client.lease_hub.time_since_boot", lambda: loop.time() * SECOND),
        patch("time.time_ns", lambda: WALL + loop.now),
        patch("time.time", lambda: (WALL + loop.now) / SECOND),
        patch("os.getpid", lambda: 1),  # a subscriber stores these two
        patch("socket.gethostname", lambda: "machine"),
        patch("os.urandom", partial(draw, "randbytes")),
        patch("bcrypt.gensalt", lambda cost: b"$2b$04$" + b"." * 22),
        patch.multiple(
            random,
            _urandom=partial(draw, "randbytes"),
            uniform=partial(draw, "uniform"),
            random=partial(draw, "random"),
        ),
        _without_garbage_collection(),
    ):
        yield


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Collecting a call cancels it, which must not happen at an arbitrary time."""
    was_enabled = gc.isenabled()
    gc.disable()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")  # the cleanup of buried programs
        try:
            yield
        finally:
            gc.collect()
            if was_enabled:
                gc.enable()
