"""SyncMember: a Member for programs without asyncio. It runs on an event loop in a background thread."""

import asyncio
import functools
import os
import threading
from collections.abc import Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any, Self

from raft.errors import Forked
from raft.member import Member
from raft.member.process import DaemonExecutor
from raft.member.state import State


@functools.cache
def _loop(process: int) -> asyncio.AbstractEventLoop:
    """Return the event loop that all SyncMembers in a process share. grpc.aio does not support multiple loops."""
    loop = asyncio.new_event_loop()
    loop.set_default_executor(DaemonExecutor("raft resolver"))

    def run() -> None:
        while True:
            with suppress(SystemExit):  # raised by a function passed to `read`; its caller gets the exception too
                loop.run_forever()

    threading.Thread(target=run, name="raft member", daemon=True).start()
    return loop


class SyncMember[S: State]:
    """Takes the arguments of Member and has its methods, which block and may be called from any thread."""

    def __init__(
        self, state: S, directory: str | os.PathLike[str], address: str, peers: Iterable[str] = (), **options: Any
    ) -> None:
        self.address = address
        self._member = Member(state, directory, address, peers, **options)
        self._process = os.getpid()
        self._loop = _loop(self._process)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(Forked):  # a child leaves the block when it exits
            self.stop()

    def _submit[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        if os.getpid() != self._process:
            work.close()
            raise Forked(f"{self.address} belongs to the parent process, and cannot be called after a fork")
        if asyncio._get_running_loop() is self._loop:
            work.close()
            raise RuntimeError("a SyncMember cannot be called from within `apply` or a read")
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        future = self._submit(work)
        try:
            return future.result()
        finally:
            future.cancel()  # stops the call if the wait was interrupted by Ctrl-C

    def _get(self, name: str) -> Any:
        async def get() -> Any:
            return getattr(self._member, name)

        return self._run(get())

    def start(self) -> None:
        self._run(self._member.start())

    def stop(self) -> None:
        self._run(self._member.stop())

    def wait_stopped(self) -> None:
        self._run(self._member.wait_stopped())

    leader = property(lambda self: self._get("leader"))
    is_leader = property(lambda self: self._get("is_leader"))
    members = property(lambda self: self._get("members"))

    def execute(self, command: Any, *, term: int | None = None, **options: Any) -> Any:
        return self._run(self._member.execute(command, term=term, **options))

    def read[T](self, function: Callable[[S], T], **options: Any) -> T:
        return self._run(self._member.read(function, **options))

    def watch[T](self, function: Callable[[S], T], **options: Any) -> Iterator[T]:
        results = self._member.watch(function, **options)

        async def next_result() -> T:
            return await anext(results)

        while True:
            yield self._run(next_result())

    def backup(self, **options: Any) -> bytes:
        return self._run(self._member.backup(**options))

    def status(self) -> dict[str, Any]:
        return self._run(self._member.status())

    def transfer_leadership(self, to: str | None = None, **options: Any) -> None:
        self._run(self._member.transfer_leadership(to, **options))

    def add(self, address: str, **options: Any) -> None:
        self._run(self._member.add(address, **options))

    def remove(self, address: str, **options: Any) -> None:
        self._run(self._member.remove(address, **options))

    @contextmanager
    def leadership(self) -> Iterator[tuple[int, threading.Event]]:
        """Wait until this member leads. Yield its term, and an event that is set when it stops leading."""
        term = Future[int]()
        lost = threading.Event()

        async def lead() -> None:
            try:
                async with self._member.leadership() as number:
                    term.set_result(number)
                    await asyncio.Event().wait()
            except Exception as error:  # the calling thread learns of the error through `term` or `lost`
                if not term.done():
                    term.set_exception(error)
                lost.set()

        leading = self._submit(lead())
        try:
            yield term.result(), lost
        finally:
            leading.cancel()
