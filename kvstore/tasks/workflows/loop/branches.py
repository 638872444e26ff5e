"""The branches of a workflow: its function, which is the *root*, and the asyncio tasks that it has started.

They run on an event loop of the run's own. The worker's event loop, which drives that loop, is the *host*.
"""

import asyncio
import inspect
import sys
import zlib
from collections.abc import Callable, Container, Coroutine, Iterable, Iterator
from contextvars import Context, copy_context
from itertools import count
from types import FrameType
from typing import Any, Final, cast, final

from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.errors import io_failure
from kvstore.tasks.workflows.identity import short_digest
from kvstore.tasks.workflows.loop.context import branch_context, switch_attempt_context

# A branch's *serial* is its hash. A run counts them up from a checksum of its id, shifted left by this many bits.
_SERIAL_BITS: Final = 12
# Up to release 0.7, these coroutines of asyncio had one name in journals on Python 3.11, and another on later versions.
_NAMES_BY_PYTHON: Final[dict[str, tuple[list[str], list[str]]]] = {
    "wait_for": (["_wait_in_place"], ["wait_for"]),
    "_wrap_awaitable": ([], ["_wrap_awaitable"]),
}

_LIBRARIES: Final = ("asyncio", "threading", "contextlib", "kvstore.tasks", "kvstore.contrib")


@final
class Branch(asyncio.Task[Any]):
    """A task of a run's loop.

    Its `id` is the same in every replay. For `create_task(book("hotel"))`, it is a hash of the parent's id, "book" and
    "hotel". So new code may reorder its tasks: only siblings with equal names and arguments are numbered in order.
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
        self._parent: Branch | None = parent
        self.branches = branches

        self._calls_by_identity: dict[object, int] = {}  # counts the calls of `next_id`
        self.id: int = 0  # only the root keeps 0

        self.attempt_context: Context = branches.attempt_context  # the worker's variables when the branch last ran
        self.has_failed_before = False  # an earlier attempt has already seen the branch's exception
        self.last_timer_entries: list[int] = []  # the journal entries to blame if the branch raises `TimeoutError`

        if parent is not None:
            self.id = parent.next_id(*branches.identity(parent, coroutine))
            self.attempt_context = parent.attempt_context

        self.proxy = CoroutineProxy(coroutine, self)  # calls the hooks below
        super().__init__(self.proxy, loop=loop, name=name, context=context or branch_context())
        branches.add(self)

    def __hash__(self) -> int:
        """asyncio and programs iterate over sets of tasks, so their order must not depend on addresses."""
        return self._serial

    def next_id(self, *identity: object) -> int:
        """Return a number for an operation or a child of this branch, which differs for each call."""
        calls = self._calls_by_identity.get(identity, 0) + 1
        self._calls_by_identity[identity] = calls
        return short_digest(self.id, identity, calls)

    def peek_id(self, *identity: object) -> int:
        """Return what `next_id` would return."""
        return short_digest(self.id, identity, self._calls_by_identity.get(identity, 0) + 1)

    def release(self) -> None:
        """Break the cycles of a branch that has ended, so that it is freed without the garbage collector."""
        self._parent = None
        self.proxy.detach()

    def get_coro(self) -> Any:
        return self._coroutine

    def cancelling(self) -> int:
        """A failing `TaskGroup` asks this only to cancel its parent again, which would interrupt the compensation."""
        is_asked_by_group = sys._getframe(1).f_globals is vars(asyncio.taskgroups)
        return 0 if is_asked_by_group else super().cancelling()

    def _coroutines(self) -> Iterator[Any]:
        """Yield the coroutine of a blocked branch, the one that it awaits, and so on."""
        coroutine: Any = self._coroutine
        while hasattr(coroutine, "cr_await"):
            yield coroutine
            coroutine = coroutine.cr_await

    @property
    def is_exiting(self) -> bool:
        """Whether the branch or an ancestor is cleaning up in an `__aexit__` method.

        That of `TaskGroup` does not count, since it is where a parent waits for the ordinary work of its tasks.
        """
        names = [coroutine.__qualname__ for coroutine in self._coroutines()]
        if any(name.endswith("__aexit__") and name != "TaskGroup.__aexit__" for name in names):
            return True
        return self._parent is not None and self._parent.is_exiting

    # The hooks that the proxy calls as the coroutine runs

    def note_resume(self) -> None:
        latest = self.branches.attempt_context
        if self.attempt_context is not latest:  # the run has stayed in memory, and goes on in a new attempt
            switch_attempt_context(self.attempt_context, latest)
            self.attempt_context = latest

    def check_await(self, awaited: Any) -> Any:
        """Return the future for which the task must wait: `awaited`, or a substitute if that is of another loop."""
        if asyncio.isfuture(awaited) and awaited.get_loop() is not self.get_loop():
            return self._await_other_loop(awaited)
        return awaited

    def _await_other_loop(self, awaited: asyncio.Future[Any]) -> Any:
        """Fail the run, because a future of another loop stands for I/O, which only steps may do.

        The end of an `async with` block is exempt, since it may close a session that a step has opened on the host.
        """
        loop = cast(Any, self.get_loop())  # a `RunLoop`, whose module imports this one
        awaited._asyncio_future_blocking = False  # as a task does when it takes a yielded future
        if self.is_exiting and awaited.get_loop() is loop.host:
            host_wait = loop.on_host(lambda: asyncio.wait([awaited]))
            return begin_await(host_wait)  # a future of the run's own loop, which ends after `awaited`
        refusal = self.branches.fail_run(io_failure("awaits a future of another loop", self.blocked_line()))
        return self._coroutine.throw(refusal)  # if the coroutine catches it, this returns what it awaits next

    def note_error(self, error: Exception) -> None:
        self.branches.on_error(self, error)

    # The lines of the user's code that error messages name

    def calling_line(self) -> str:
        return user_line(calling_frames())

    def blocked_line(self) -> str:
        frames = [coroutine.cr_frame for coroutine in self._coroutines() if coroutine.cr_frame]
        frames.reverse()
        return user_line(frames)


@final
class Branches:
    """The branches of one run."""

    def __init__(self, fail_run: Callable[[Failure], BaseException], run_id: str, recorded_ids: Container[int]) -> None:
        self.fail_run = fail_run  # returns the exception to raise in the branch
        self.root: Branch | None = None  # runs the workflow's function
        self.live: dict[Branch, None] = {}  # an ordered set
        self.live_ids: set[int] = set()
        # The pending futures that a branch has waited for, and that the run's loop has not created. Something that the
        # run does not know of, such as a thread, may complete them.
        self.bare_futures: set[asyncio.Future[Any]] = set()
        self.outer_error: BaseException | None = None  # the exception that the host is handling while it runs the loop
        self.late_errors: list[BaseException] = []  # the exceptions of branches that outlived the root
        # The hashes of the branches. They differ between runs, because asyncio keeps all tasks in one set.
        self.serials = count(zlib.crc32(run_id.encode()) << _SERIAL_BITS)
        self.attempt_context = copy_context()  # the context variables that the worker has set for this attempt
        self.on_error: Callable[[Branch, Exception], None] = lambda *_: None  # called when a branch raises
        self._recorded_ids = recorded_ids  # the branches that have entries in the journal
        self._recorded_names: dict[str, list[str]] = {}  # those of _NAMES_BY_PYTHON that the journal is known to have

    def current(self) -> Branch:
        """Return the running branch. A plain callback counts as part of the root."""
        task = asyncio.current_task()
        if isinstance(task, Branch):
            return task
        assert self.root is not None
        return self.root

    def add(self, branch: Branch) -> None:
        """Track a new branch until it ends. The first branch is the root."""
        if self.root is None:
            self.root = branch
        self.live[branch] = None
        self.live_ids.add(branch.id)
        branch.add_done_callback(self.remove)

    def remove(self, branch: Branch) -> None:
        """Forget a branch that has ended, and collect its error if it has outlived the function."""
        del self.live[branch]
        self.live_ids.discard(branch.id)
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

    def note_awaited(self, future: Any) -> None:
        """Note that a branch waits for a future, directly or through a function such as `asyncio.gather`."""
        is_bare = type(future) is asyncio.Future  # the futures that the run's loop creates are subclasses
        if is_bare and not future.done() and future not in self.bare_futures:
            self.bare_futures.add(future)
            future.add_done_callback(self.bare_futures.discard)

    def identity(self, parent: Branch, coroutine: Any) -> list[object]:
        """Return the coroutine's name, and those of its arguments that are text or integers."""
        code = getattr(coroutine, "cr_code", None)
        if code is None:
            return []
        values = inspect.getcoroutinelocals(coroutine)
        parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        arguments = [values.get(name) for name in parameters]
        identifying = [argument for argument in arguments if type(argument) in (str, int)]
        if code.co_name in _NAMES_BY_PYTHON and code.co_filename == asyncio.wait_for.__code__.co_filename:
            return [*self._recorded_name(parent, code.co_name, identifying), *identifying]
        return [code.co_name, *identifying]

    def _recorded_name(self, parent: Branch, function: str, arguments: list[object]) -> list[str]:
        """Return the name that a coroutine of asyncio has in the journal.

        If it has none yet, it gets that of Python 3.11, so that the run can go back to a worker of 0.7.
        """
        names = _NAMES_BY_PYTHON[function]
        if function not in self._recorded_names:
            for name in names:
                if parent.peek_id(*name, *arguments) in self._recorded_ids:
                    self._recorded_names[function] = name
        return self._recorded_names.get(function, names[0])


@final
class CoroutineProxy(Coroutine[Any, Any, Any]):
    """Lets an asyncio task observe its own coroutine, for which asyncio has no hooks.

        task  -- send, throw -->  CoroutineProxy  -- send, throw -->  coroutine

    The proxy reports to its `Branch` whenever the coroutine resumes, blocks or raises.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, Any], branch: Branch) -> None:
        self.was_thrown_into = False  # the coroutine has last been resumed with an exception
        self._coroutine = coroutine
        self._branch = branch

    def detach(self) -> None:
        """Drop the reference to the branch, once the coroutine has ended."""
        del self._branch

    def send(self, value: object) -> Any:
        self.was_thrown_into = False
        return self._resume(self._coroutine.send, value)

    def throw(self, error: Any, *_: Any) -> Any:
        self.was_thrown_into = True
        return self._resume(self._coroutine.throw, error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Any:
        raise NotImplementedError

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def _resume(self, resume: Callable[[Any], Any], value: object) -> Any:
        """Run the coroutine until it blocks, and return the future for which the task must wait."""
        branch = self._branch
        branch.note_resume()
        try:
            awaited = branch.check_await(resume(value))
        except StopIteration:  # the coroutine has returned
            raise
        except Exception as error:
            branch.note_error(error)
            raise
        branch.branches.note_awaited(awaited)
        return awaited


def begin_await(future: asyncio.Future[Any]) -> Any:
    """Return what `await future` would yield to the task. The future must be pending."""
    return next(future.__await__())


def calling_frames() -> list[FrameType]:
    """Return the caller's stack within its proxied coroutine, from the innermost frame."""
    frames = []
    end = CoroutineProxy._resume.__code__  # the frames from there on belong to the event loop
    frame: FrameType | None = sys._getframe(1)  # this function's own frame would make a cycle with `frames`
    while frame is not None and frame.f_code is not end:
        frames.append(frame)
        frame = frame.f_back
    return frames


def user_line(frames: Iterable[FrameType]) -> str:
    """Return FILE:NUMBER of the first frame of the user's code, preferably outside of installed packages."""
    users = [frame for frame in frames if not frame.f_globals.get("__name__", "").startswith(_LIBRARIES)]
    if not users:
        return "an unknown line"
    shown = next((frame for frame in users if "site-packages" not in frame.f_code.co_filename), users[0])
    return f"{shown.f_code.co_filename}:{shown.f_lineno}"
