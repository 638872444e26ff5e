"""Replaces what the real client takes from its machine: connections, threads, clocks and random numbers."""

import asyncio
import gc
import logging
import random
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from kvstore.rpc.client.connector import Connector
from raft.testing.loop import SECOND, SimLoop
from tests.sim.member.clocks import WALL
from tests.sim.member.environment import Environment


class _NumberedTask(asyncio.Task[Any]):
    """A task whose place in a set, such as the result of `asyncio.wait`, does not depend on its address."""

    def __init__(self, loop: SimLoop, coroutine: Any, context: Context | None = None) -> None:
        self._number = len(loop.every_task)
        super().__init__(coroutine, loop=loop, context=context)
        loop.every_task.append(self)

    def __hash__(self) -> int:
        return self._number


@contextmanager
def simulated_machine(env: Environment) -> Iterator[None]:
    """Enclose a whole run, including `SimLoop.bury`."""
    loop = env.loop
    loop.set_task_factory(_NumberedTask)
    rng = random.Random(env.options.seed)
    with (
        patch("kvstore.rpc._chosen", ["native"]),
        patch("kvstore.rpc.client.dialer.connect", env.tcp.connect),
        patch("kvstore.client.topics.session.loop_thread", lambda: SimpleNamespace(loop=loop)),
        patch("time.monotonic", loop.time),
        patch("time.time_ns", lambda: WALL + loop.now),
        patch("time.time", lambda: (WALL + loop.now) / SECOND),
        patch("os.getpid", lambda: 1),  # a subscriber stores these two
        patch("socket.gethostname", lambda: "machine"),
        patch("os.urandom", rng.randbytes),
        patch.multiple(random, _urandom=rng.randbytes, uniform=rng.uniform, random=rng.random),
        patch.multiple(logging.getLogger("kvstore"), propagate=False, handlers=[logging.NullHandler()]),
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


@contextmanager
def observed_requests(observe: Callable[[str, Any], None]) -> Iterator[None]:
    """Call `observe` with the path and the message of each request that a stub sends, in the sender's process."""
    make_method = Connector.make_method

    def make_observed(connector: Connector, path: str, serialize: Any, deserialize: Any) -> Any:
        def observed(request: Any) -> bytes:
            observe(path, request)
            return serialize(request)

        return make_method(connector, path, observed if serialize else None, deserialize)

    with patch.object(Connector, "make_method", make_observed):
        yield
