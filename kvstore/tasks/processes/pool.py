"""The worker's pool of child processes, in which a hung task can be killed and a crash affects no other task."""

import asyncio
import inspect
import multiprocessing.spawn
import pickle
from collections.abc import Callable
from typing import Any, final

from kvstore.tasks.app import App
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.change import Attempt
from kvstore.tasks.function import TaskFunction
from kvstore.tasks.processes.child import Child
from kvstore.tasks.processes.messages import Setup


@final
class Children:
    """Starts child processes on demand, reuses them, and replaces those that have died or reached a limit."""

    def __init__(
        self,
        app: App,
        *,
        runs_plain_functions: bool,
        max_tasks: int,
        max_memory: int,
        initializer: Callable[[], object] | None,
        entry_point: Callable[[], App] | None,
    ) -> None:
        self._app = app
        self._runs_plain_functions = runs_plain_functions
        self._max_tasks = max_tasks  # per child; 0 for no limit
        self._max_memory = max_memory  # in bytes per child; 0 for no limit
        self._initializer = pickle.dumps(initializer)
        self._entry_point = pickle.dumps(entry_point)
        self._idle: list[Child] = []
        self._ending: set[asyncio.Task[None]] = set()

    def runs(self, function: TaskFunction[..., Any]) -> bool:
        """Return whether the function runs in a child process."""
        if function.isolated:
            return True
        return self._runs_plain_functions and not inspect.iscoroutinefunction(function.function)

    @property
    def has_unused_limits(self) -> bool:
        """Whether a limit per child process is set, although no function runs in a child."""
        if self._runs_plain_functions or any(map(self.runs, self._app.functions.values())):
            return False
        return bool(self._max_tasks or self._max_memory)

    async def take(self, function: TaskFunction[..., Any]) -> Child | Failure:
        """Return a child that has loaded the function, or the reason why a new child could not load it."""
        while True:
            is_new = not self._idle
            child = Child(self._setup()) if is_new else self._idle.pop()
            try:
                failure = await child.load(function)
            except BaseException:
                self._end(child)
                raise
            if failure is None:
                return child
            self._end(child)
            if is_new:  # an idle child may just have died, so after its failure another one is tried
                return failure

    def give_back(self, child: Child, attempt: Attempt) -> None:
        if not child.is_ready:
            attempt._leftovers += (self._end(child),)
        elif self._has_reached_limit(child):
            self._end(child)
        else:
            self._idle.append(child)

    def _has_reached_limit(self, child: Child) -> bool:
        if self._max_tasks > 0 and child.attempts >= self._max_tasks:
            return True
        return self._max_memory > 0 and child.memory >= self._max_memory

    async def close(self) -> None:
        while self._idle:
            self._end(self._idle.pop())
        await asyncio.gather(*self._ending)

    def _end(self, child: Child) -> asyncio.Task[None]:
        if not child.is_ready:
            child.kill()  # kill it before the failure is reported, so that the next attempt cannot overlap this one
        ending = asyncio.create_task(child.stop())
        self._ending.add(ending)
        ending.add_done_callback(self._ending.discard)
        return ending

    def _setup(self) -> Setup:
        preparation = multiprocessing.spawn.get_preparation_data("task")
        preparation["authkey"] = bytes(preparation["authkey"])  # multiprocessing's key type cannot be pickled
        return Setup(
            preparation,
            self._initializer,
            self._entry_point,
            self._runs_plain_functions,
            self._app.hooks.modules,
            self._app.endpoints,
        )
