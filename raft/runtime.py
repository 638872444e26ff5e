"""The clock, random numbers and threads of a node. The rest of raft/ gets them from here.

A test can pass a Runtime with a manual clock, seeded random numbers, and an executor that delays or fails its work.
"""

import asyncio
import random
import time
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor

from raft.core.ports import Rng
from raft.standby_thread import StandbyThread

Clock = Callable[[], int]


class SeededRng(Rng):
    """Reproducible random numbers. Without a seed, the operating system provides one."""

    def __init__(self, seed: int | None = None) -> None:
        self._random = random.Random(seed)

    def below(self, bound: int) -> int:
        return self._random.randrange(bound)


class Runtime:
    """The clock, random numbers and threads that a node uses."""

    def __init__(
        self, *, clock: Clock = time.monotonic_ns, rng: Rng | None = None, executor: Executor | None = None
    ) -> None:
        self.clock = clock  # nanoseconds since some fixed moment; never goes back
        self._is_real = clock is time.monotonic_ns and executor is None
        # The nanoseconds for which this process has computed. A simulated process counts as computing all the time.
        self.cpu_clock: Clock = time.process_time_ns if self._is_real else clock
        self.rng = rng if rng is not None else SeededRng()
        self._executor = executor
        self._own_executor: ThreadPoolExecutor | None = None
        self._aside: ThreadPoolExecutor | None = None
        self._standby: StandbyThread | None = None

    async def run[Result](self, function: Callable[..., Result], *args: object) -> Result:
        """Run `function` in a thread. Calls run one at a time, unless a multi-threaded executor was passed in."""
        executor = self._executor
        if executor is None:
            if self._own_executor is None:
                self._own_executor = self._new_executor("raft")
            executor = self._own_executor
        return await asyncio.get_running_loop().run_in_executor(executor, function, *args)

    async def run_briefly(self, function: Callable[[], None], blocking_seconds: float) -> None:
        """Run `function`, and block the event loop meanwhile, but for at most `blocking_seconds` of real time."""
        if not self._is_real:
            function()
            return
        if self._standby is None:
            self._standby = StandbyThread()
        await self._standby.run(function, blocking_seconds)

    async def run_aside[Result](self, function: Callable[..., Result], *args: object) -> Result:
        """Run `function` in a second thread, for snapshot I/O, which is slow and must not delay `run`."""
        executor = self._executor
        if executor is None:
            if self._aside is None:
                self._aside = self._new_executor("raft-snapshots")
            executor = self._aside
        return await asyncio.get_running_loop().run_in_executor(executor, function, *args)

    def _new_executor(self, name: str) -> ThreadPoolExecutor:
        return ThreadPoolExecutor(max_workers=1, thread_name_prefix=name)

    def close(self) -> None:
        """Wait for the last `run`, and shut down the threads that this Runtime has started."""
        if self._own_executor is not None:
            self._own_executor.shutdown(wait=True)
            self._own_executor = None
        if self._standby is not None:
            self._standby.close()
            self._standby = None
        if self._aside is not None:
            self._aside.shutdown(wait=False, cancel_futures=True)
            self._aside = None
