"""The branches of a workflow: its function, which is the *root*, and the asyncio tasks that it has started.

They run on an event loop of the run's own. The worker's event loop, which drives that loop, is the *host*.
"""

import asyncio
import inspect
import sys
import zlib
from collections.abc import Callable, Coroutine, Iterator
from contextvars import Context, ContextVar, copy_context
from itertools import count
from types import FrameType
from typing import Any, Final, cast, final

from kvstore.tasks.workflows.identity import short_digest
from kvstore.tasks.workflows.lines import shown_line, user_frames

_UNSET: Final = object()

active: ContextVar[Any] = ContextVar("kvstore workflow", default=None)  # the `Run` whose function is running
# The branch was started in an `except` block, or runs an operation for a thread that is in one.
in_handler: ContextVar[bool] = ContextVar("kvstore workflow handler", default=False)


def is_handling_error() -> bool:
    """Whether the caller is handling an exception, as compensation does."""
    if in_handler.get():
        return True
    run = active.get()
    if run is None:
        return False
    return sys.exception() not in (None, run.loop.branches.outer_error)


def branch_context() -> Context:
    """Return the context for a task that the caller starts."""
    context = copy_context()
    if is_handling_error():
        context.run(in_handler.set, True)
    return context


def follow_attempt(earlier: Context, later: Context) -> None:
    """Give the current context the variables of a later attempt, except those that the function has set itself."""
    if later is earlier:
        return
    for variable, value in later.items():
        if variable.get(_UNSET) is earlier.get(variable, _UNSET):
            variable.set(value)


def calling_frames() -> list[FrameType]:
    """Return the caller's stack within its branch, from the innermost frame."""
    frames = []
    end = _CoroutineProxy._resume.__code__  # the frames from there on belong to the event loop
    frame: FrameType | None = sys._getframe(1)  # this function's own frame would make a cycle with `frames`
    while frame is not None and frame.f_code is not end:
        frames.append(frame)
        frame = frame.f_back
    return frames


class Branch(asyncio.Task[Any]):
    """A task of a run's loop.

    Its `id` follows from its parent's, from its coroutine's name, and from those arguments that are text or integers.
    Only siblings that agree in all of these are told apart by their order.
    """

    def __init__(
        self,
        coroutine: Coroutine[Any, Any, Any],
        loop: asyncio.AbstractEventLoop,
        branches: "Branches",
        name: str | None,
        context: Context | None,
    ) -> None:
        parent = None if branches.root is None else branches.current()
        self._serial = next(branches.serials)
        self._coroutine = coroutine
        self._parent: Branch | None = parent
        self.branches = branches
        # How many operations and child branches it has started with each identity.
        self.counts: dict[object, int] = {}
        self.id: int = 0  # only the root keeps 0
        self.attempt_context: Context = branches.attempt_context
        self.has_failed_before = False  # it has raised in a part of the run that is being replayed
        self.was_thrown_into = False  # it has last been resumed with an exception
        self.awaited: Any = None  # the future on which it is blocked
        # The numbers of the journal entries of its last asyncio timer that fired outside of exception handlers.
        self.last_timer: list[int] = []
        if parent is not None:
            self.id = parent.next_id(*_identity(coroutine))
            self.attempt_context = parent.attempt_context
            self._inherit(parent)

        self._proxy = _CoroutineProxy(coroutine, self)
        super().__init__(self._proxy, loop=loop, name=name, context=context or branch_context())
        if branches.root is None:
            branches.root = self
        branches.live[self] = None
        branches.live_ids.add(self.id)
        self.add_done_callback(branches.remove)

    def __hash__(self) -> int:
        """asyncio and programs iterate over sets of tasks, so their order must not depend on addresses."""
        return self._serial

    def next_id(self, *identity: object) -> int:
        """Return a number for an operation or a child of this branch, which differs for each call."""
        count = self.counts.get(identity, 0) + 1
        self.counts[identity] = count
        return short_digest(self.id, identity, count)

    def release(self) -> None:
        """Break the cycles of a branch that has ended, so that it is freed without the garbage collector."""
        self.awaited = None
        self._parent = None
        del self._proxy._branch

    def get_coro(self) -> Any:
        return self._coroutine

    def _coroutines(self) -> Iterator[Any]:
        """Yield the coroutine of a blocked branch, the one that it awaits, and so on."""
        coroutine: Any = self._coroutine
        while hasattr(coroutine, "cr_await"):
            yield coroutine
            coroutine = coroutine.cr_await

    @property
    def is_exiting(self) -> bool:
        """Whether the branch or an ancestor is blocked at the end of an `async with` block, other than a group's."""
        names = [coroutine.__qualname__ for coroutine in self._coroutines()]
        if any(name.endswith("__aexit__") and name != "TaskGroup.__aexit__" for name in names):
            return True
        return self._parent is not None and self._parent.is_exiting

    # For messages

    def calling_line(self) -> str:
        return self.line_of(calling_frames())

    def blocked_line(self) -> str:
        frames = [coroutine.cr_frame for coroutine in self._coroutines() if coroutine.cr_frame]
        frames.reverse()
        return self.line_of(frames)

    def line_of(self, frames: list[FrameType]) -> str:
        return shown_line([(frame.f_code.co_filename, frame.f_lineno) for frame in user_frames(frames)])

    # For subclasses

    def _inherit(self, parent: "Branch") -> None:
        """Called when `parent` starts this branch."""

    def note_throw(self, error: BaseException) -> None:
        """Called before the branch is resumed with an exception."""

    def follow_thread(self) -> Callable[[], None]:
        """Return a function that the thread of an ordinary function calls before each of its operations."""
        return lambda: None


class Branches:
    """The branches of one run."""

    branch_type = Branch

    def __init__(self, refuse_io: Callable[[str], BaseException], run_id: str) -> None:
        self.refuse_io = refuse_io
        self.root: Branch | None = None  # runs the workflow's function
        self.live: dict[Branch, None] = {}
        self.live_ids: set[int] = set()
        # The branches that await a future which the run's loop has not created. Only something that the run does not
        # know of, such as a thread, can complete that future.
        self.awaiting_foreign: set[Branch] = set()
        self.outer_error: BaseException | None = None  # the exception that the host is handling while it runs the loop
        self.late_errors: list[BaseException] = []  # the exceptions of branches that outlived the root
        # The hashes of the branches. They differ between runs, because asyncio keeps all tasks in one set.
        self.serials = count(zlib.crc32(run_id.encode()) << 12)
        self.attempt_context = copy_context()  # a run that stays in memory gets a new one with each attempt
        # Called with a branch that is about to raise. It may return a future to wait for first.
        self.on_error: Callable[[Branch, Exception], asyncio.Future[None] | None] = lambda *_: None

    def current(self) -> Branch:
        """Return the running branch. A plain callback counts as part of the root."""
        task = asyncio.current_task()
        if isinstance(task, Branch):
            return task
        assert self.root is not None
        return self.root

    def remove(self, branch: Branch) -> None:
        """Forget a branch that has ended, and collect its error if it has outlived the function."""
        del self.live[branch]
        self.live_ids.discard(branch.id)
        self.awaiting_foreign.discard(branch)
        branch.release()
        if branch.cancelled():
            return

        if self._has_outlived_root(branch):
            error = branch.exception()
            if error is not None:
                self.late_errors.append(error)
        elif branch.has_failed_before:
            branch.exception()  # once an exception is retrieved, asyncio does not log it

    def _has_outlived_root(self, branch: Branch) -> bool:
        if self.root is None or self.root is branch:
            return False
        return self.root.done()


def _identity(coroutine: Any) -> list[object]:
    """Return the coroutine's name, and those of its arguments that are text or integers."""
    code = getattr(coroutine, "cr_code", None)
    if code is None:
        return []
    values = inspect.getcoroutinelocals(coroutine)
    arguments = [values.get(name) for name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]]
    return [code.co_name, *[argument for argument in arguments if type(argument) in (str, int)]]


@final
class _CoroutineProxy(Coroutine[Any, Any, Any]):
    """Stands between a branch and its coroutine, and so sees what the coroutine awaits and raises."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], branch: Branch) -> None:
        self.to_throw: BaseException | None = None  # to raise in the coroutine when it next resumes
        self._coroutine = coroutine
        self._branch = branch
        self._error: Exception | None = None  # what the coroutine has raised

    def send(self, value: object) -> Any:
        if self.to_throw is None:
            self._branch.was_thrown_into = False
            return self._resume(self._coroutine.send, value)
        error = self.to_throw
        self.to_throw = None
        return self.throw(error)

    def throw(self, error: Any, *_: Any) -> Any:
        self._branch.was_thrown_into = True
        self._branch.note_throw(error)
        return self._resume(self._coroutine.throw, error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Any:
        raise NotImplementedError

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def _resume(self, resume: Callable[[Any], Any], value: object) -> Any:
        """Run the coroutine until it blocks, and return the future that it awaits."""
        branch = self._branch
        branches = self._branch.branches
        if self._error is not None:
            # The coroutine has already raised, and the delay that `on_error` asked for is over.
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
            delay = branches.on_error(branch, error)
            if delay is None:
                raise
            self._error = error
            awaited = next(delay.__await__())  # what `await delay` would yield to the task

        branch.awaited = awaited
        if type(awaited) is asyncio.Future:  # the futures of the run's loop are subclasses
            branches.awaiting_foreign.add(branch)
        elif branches.awaiting_foreign:
            branches.awaiting_foreign.discard(branch)
        return awaited

    def _await_foreign(self, future: "asyncio.Future[Any]") -> Any:
        """Handle an `await` of another loop's future. That is refused as I/O, except at the end of a `with` block.

        There the function may close what a step has opened on the host, such as an agent's MCP session.
        """
        future._asyncio_future_blocking = False  # as a task does when it takes a yielded future
        loop = cast(Any, self._branch.get_loop())
        if self._branch.is_exiting and future.get_loop() is loop.host:
            return next(loop.on_host(lambda: asyncio.wait([future])).__await__())
        refusal = self._branch.branches.refuse_io(f"awaits a future of another loop at {self._branch.blocked_line()}")
        return self._coroutine.throw(refusal)
