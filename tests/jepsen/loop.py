"""A real event loop whose programs can be paused and killed as if they were processes.

They cannot be real processes, because the programs of a workload share its records in memory.

A killed program's connections close, and not even its `finally` blocks run. The process and the thread that renew a
lease while an event loop is blocked are left out. Real worker processes are killed in `tests/e2e/tasks`, and
`test_worker_signals.py` kills and suspends one in a workflow that runs in threads.
"""

import asyncio
from collections import deque
from contextvars import Context, ContextVar
from typing import Any

PROCESS: ContextVar[Process | None] = ContextVar("process", default=None)


class Process:
    """The tasks, callbacks and connections that descend from `context`. Only code outside may pause or kill it."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.context = Context()
        self.context.run(PROCESS.set, self)
        self.is_running = True
        self.held: list[asyncio.Handle] = []  # the callbacks that became due while it was not running
        self.tasks: set[asyncio.Task[Any]] = set()  # collecting a killed task would run its `finally` blocks
        self.transports: list[asyncio.Transport] = []

    async def pause(self, seconds: float) -> None:
        self.is_running = False
        reading = [transport for transport in self.transports if transport.is_reading()]
        for transport in reading:
            transport.pause_reading()
        await asyncio.sleep(seconds)
        for transport in reading:
            self.context.run(transport.resume_reading)
        self.is_running = True
        asyncio.get_running_loop()._ready.extendleft(reversed(self.held))
        self.held.clear()

    def kill(self) -> None:
        """As after SIGKILL, its connections close, and none of its code runs any more."""
        self.is_running = False
        for transport in self.transports:
            if not transport.is_closing():
                transport.set_protocol(asyncio.Protocol())
                transport.abort()


class _Ready(deque[asyncio.Handle]):
    """The loop's queue of due callbacks, which withholds those of paused and killed processes."""

    def popleft(self) -> asyncio.Handle:
        handle = super().popleft()
        process = handle._context.get(PROCESS)
        if process is None or process.is_running:
            return handle
        if not any(handle is held for held in process.held):  # a socket that stays ready is due in each turn
            process.held.append(handle)
        return asyncio.Handle(lambda: None, (), handle._loop)


class ProcessLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        super().__init__()
        self._ready = _Ready()

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = super().create_task(coro, **options)
        if process := PROCESS.get():
            process.tasks.add(task)
            task.add_done_callback(process.tasks.discard)
        return task

    def _make_socket_transport(self, *arguments: Any, **options: Any) -> asyncio.Transport:
        transport = super()._make_socket_transport(*arguments, **options)
        if process := PROCESS.get():
            process.transports.append(transport)
        return transport

    async def sock_connect(self, sock: Any, address: Any) -> None:
        """Connect outside the process, as the kernel does. A ready socket that nobody serves keeps the loop busy."""
        await Context().run(self.create_task, super().sock_connect(sock, address))
