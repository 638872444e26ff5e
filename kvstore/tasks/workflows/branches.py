"""The branches of a workflow: its function, and the asyncio tasks that this has started."""

import asyncio
import inspect
import sys
import zlib
from collections.abc import Callable, Coroutine, Iterator
from contextvars import Context, ContextVar, copy_context
from itertools import count
from types import FrameType
from typing import Any, Final, cast, final

from kvstore.tasks.workflows.errors import has_cancelled
from kvstore.tasks.workflows.identity import short_digest
from kvstore.tasks.workflows.sites import Site, site_of

_UNSET: Final = object()

active: ContextVar[Any] = ContextVar("kvstore workflow", default=None)  # the `Run` whose function is running
# The branch was started in an `except` block, or runs an operation for a thread that is in one.
in_handler: ContextVar[bool] = ContextVar("kvstore workflow handler", default=False)


def is_handling() -> bool:
    """Whether the caller is handling an exception, as compensation does."""
    run = active.get()
    return in_handler.get() or (run is not None and sys.exception() not in (None, run.loop.branches.outer_error))


def branch_context() -> Context:
    """Return the context for a task that the caller starts."""
    context = copy_context()
    if is_handling():
        context.run(in_handler.set, True)
    return context


def follow_attempt(earlier: Context, later: Context) -> None:
    """Give the current context the variables of a later attempt, except those that the function has set itself."""
    for variable, value in () if later is earlier else later.items():
        if variable.get(_UNSET) is earlier.get(variable, _UNSET):
            variable.set(value)


def find_site(outer: Site) -> Site:
    """Return the caller's site. `outer` is where its branch was started."""
    frames, end = [], _Watched._resume.__code__
    frame: FrameType | None = sys._getframe(1)  # this function's own frame would make a cycle with `frames`
    while frame is not None and frame.f_code is not end:
        frames.append(frame)
        frame = frame.f_back
    return site_of(frames, outer)


@final
class Branches:
    """The branches of one run."""

    def __init__(self, refuse_io: Callable[[str], BaseException], run_id: str) -> None:
        self.refuse_io = refuse_io
        self.root: Branch | None = None  # runs the workflow's function
        self.live: dict[Branch, None] = {}
        self.live_ids: set[int] = set()
        # Those that await a future which the loop has not made. Only something unknown, like a thread, can complete it.
        self.outside: set[Branch] = set()
        self.outer_error: BaseException | None = None  # what the host is handling while it runs the loop
        self.late_errors: list[BaseException] = []  # those of the branches that have outlived the function
        # The hashes of the branches. They differ between runs, because asyncio keeps all tasks in one set.
        self.serials = count(zlib.crc32(run_id.encode()) << 12)
        self.attempt_context = copy_context()  # a run that stays in memory gets a new one with each attempt
        self.is_cancelled = False  # the run's cancellation has begun
        self.is_passing_cancel = False  # branches are ending with `Cancelled` right now
        # Called with a branch that is about to raise. If it returns a future, the branch first waits for that.
        self.on_error: Callable[[Branch, Exception], asyncio.Future[None] | None] = lambda *_: None

    def current(self) -> "Branch":
        """Return the running branch. A plain callback counts as part of the root."""
        task = asyncio.current_task()
        found = task if isinstance(task, Branch) else self.root
        assert found is not None
        return found

    def remove(self, branch: "Branch") -> None:
        del self.live[branch]
        self.live_ids.discard(branch.id)
        self.outside.discard(branch)
        branch.release()
        is_late = self.root is not None and self.root is not branch and self.root.done()
        # Once an exception is retrieved, asyncio does not log it.
        error = branch.exception() if (is_late or branch.has_failed_before) and not branch.cancelled() else None
        if is_late and error is not None:
            self.late_errors.append(error)


@final
class Branch(asyncio.Task[Any]):
    """A task of a run's loop.

    Its `id` follows from its parent's, from its coroutine's name, and from those arguments that are text or integers.
    Only siblings that agree in all of these are told apart by their order.
    """

    def __init__(
        self,
        coroutine: Coroutine[Any, Any, Any],
        loop: asyncio.AbstractEventLoop,
        branches: Branches,
        name: str | None,
        context: Context | None,
    ) -> None:
        parent = None if branches.root is None else branches.current()
        self._serial = next(branches.serials)
        self._coroutine = coroutine
        self.branches = branches
        self.counts: dict[object, int] = {}  # of its equal operations, and of its equal children
        self.id: int = 0 if parent is None else parent.next_id(*_identity(coroutine))
        self.depth: int = 0 if parent is None else parent.depth + 1
        self.site: Site = Site() if parent is None else find_site(parent.site)  # where it was started
        self.position: int = 0 if parent is None else parent.position  # the record of its last operation, in a replay
        self.has_seen_cancel: bool = parent is not None and parent.has_seen_cancel  # `Cancelled` was raised in it
        self.is_persisting: bool = parent is not None and parent.is_persisting  # it has come back to cancelled work
        self.late_parent = parent if branches.is_cancelled else None  # has started it after the cancellation began
        self.attempt_context: Context = (branches if parent is None else parent).attempt_context
        # The branches of the last `gather` that has raised in it, which asyncio does not stop.
        self.left_running: tuple[Branch, ...] = () if parent is None else parent.left_running
        self.has_failed_before = False  # it has raised in a part of the run that is being replayed
        self.was_thrown_into = False  # it has last been resumed with an exception
        self.awaited: Any = None  # the future on which it is blocked
        self.last_timer: list[int] = []  # the entries of its last asyncio timer that has fired, outside of handlers
        self._watched = _Watched(coroutine, self)
        super().__init__(self._watched, loop=loop, name=name, context=context or branch_context())
        branches.root = branches.root or self
        branches.live[self] = None
        branches.live_ids.add(self.id)
        self.add_done_callback(branches.remove)

    def __hash__(self) -> int:
        """asyncio and programs iterate over sets of tasks, so their order must not depend on addresses."""
        return self._serial

    def next_id(self, *identity: object) -> int:
        """Return a number for an operation or a child of this branch, which differs for each call."""
        count = self.counts[identity] = self.counts.get(identity, 0) + 1
        return short_digest(self.id, identity, count)

    def release(self) -> None:
        """Break the cycles of a branch that has ended, so that it is freed without the garbage collector."""
        self.awaited = None
        del self._watched._branch

    def get_coro(self) -> Any:
        return self._coroutine

    def result(self) -> Any:
        try:
            return super().result()
        except Exception as error:
            caller = asyncio._get_running_loop() and asyncio.current_task()
            if isinstance(caller, Branch) and has_cancelled(error):
                caller.has_seen_cancel = True
            raise

    def throw(self, error: Exception) -> None:
        """Raise an exception where the branch is blocked."""
        if self.awaited is None:
            self._watched.to_throw = error
        else:
            self.awaited.set_exception(error)

    def blocked_at(self) -> Site:
        def frames(awaited: Any) -> Iterator[FrameType]:
            while (frame := getattr(awaited, "cr_frame", None)) is not None:
                yield frame
                awaited = awaited.cr_await

        return site_of(list(frames(self._coroutine))[::-1], self.site)


def _identity(coroutine: Any) -> list[object]:
    code = getattr(coroutine, "cr_code", None)
    if code is None:
        return []
    values = inspect.getcoroutinelocals(coroutine)
    arguments = [values.get(name) for name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]]
    return [code.co_name, *[one for one in arguments if type(one) in (str, int)]]


@final
class _Watched(Coroutine[Any, Any, Any]):
    """Stands between a branch and its coroutine, and so sees what the coroutine awaits and raises."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], branch: Branch) -> None:
        self.to_throw: BaseException | None = None
        self._coroutine = coroutine
        self._branch = branch
        self._error: Exception | None = None  # what the coroutine has raised

    def send(self, value: object) -> Any:
        if self.to_throw is None:
            self._branch.was_thrown_into = False
            return self._resume(self._coroutine.send, value)
        error, self.to_throw = self.to_throw, None
        return self.throw(error)

    def throw(self, error: Any, *_: Any) -> Any:
        # A `TaskGroup` cancels its parent when a task has failed, and raises that task's exception itself.
        is_from_group = self._branch.branches.is_passing_cancel and isinstance(error, asyncio.CancelledError)
        self._branch.has_seen_cancel |= is_from_group or has_cancelled(error)
        self._branch.was_thrown_into = True
        if (gathered := getattr(self._branch.awaited, "_children", ())) and not has_cancelled(error):
            self._branch.left_running = tuple(one for one in gathered if isinstance(one, Branch) and not one.done())
        return self._resume(self._coroutine.throw, error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Any:
        raise NotImplementedError

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def _resume(self, resume: Callable[[Any], Any], value: object) -> Any:
        branch, branches = self._branch, self._branch.branches
        if self._error is not None:
            raise self._error
        if branch.attempt_context is not branches.attempt_context:
            follow_attempt(branch.attempt_context, branches.attempt_context)
            branch.attempt_context = branches.attempt_context
        try:
            awaited = resume(value)
            if asyncio.isfuture(awaited) and awaited.get_loop() is not branch.get_loop():
                awaited = self._await_foreign(awaited)
        except StopIteration:
            raise
        except Exception as error:
            if (delay := branches.on_error(branch, error)) is None:
                raise
            self._error, awaited = error, next(delay.__await__())
        branch.awaited = awaited
        if type(awaited) is asyncio.Future:
            branches.outside.add(branch)
        elif branches.outside:
            branches.outside.discard(branch)
        return awaited

    def _await_foreign(self, future: "asyncio.Future[Any]") -> Any:
        """The end of a `with` block may close what a step has opened on the host, such as an agent's MCP session."""
        future._asyncio_future_blocking = False
        site, loop = self._branch.blocked_at(), cast(Any, self._branch.get_loop())
        if site.is_exiting and future.get_loop() is loop.host:
            return next(loop.on_host(lambda: asyncio.wait([future])).__await__())
        refusal = self._branch.branches.refuse_io(f"awaits a future of another loop at {site.line}")
        return self._coroutine.throw(refusal)
