"""Branches that know where they were started, and how far a cancellation has come in them."""

import asyncio
from collections.abc import Callable
from types import FrameType
from typing import Any, cast, final

from kvstore.tasks.workflows.branches import Branch, Branches, calling_frames
from kvstore.tasks.workflows.errors import has_cancelled
from kvstore.tasks.workflows.lenient.sites import Site, site_of


@final
class LenientBranch(Branch):
    branches: "LenientBranches"
    depth = 0
    site = Site()  # where it was started
    position = 0  # the record of its last operation, in a replay
    has_seen_cancel = False  # `Cancelled` was raised in it
    is_persisting = False  # it has come back to its work after that
    late_parent: "LenientBranch | None" = None  # has started it after the cancellation began
    left_running: tuple[Branch, ...] = ()  # the branches of the last `gather` that has raised in it

    def _inherit(self, parent: Branch) -> None:
        assert isinstance(parent, LenientBranch)
        self.depth = parent.depth + 1
        self.site = parent.calling_site()
        self.position = parent.position
        self.has_seen_cancel = parent.has_seen_cancel
        self.is_persisting = parent.is_persisting
        self.late_parent = parent if self.branches.is_cancelled else None
        self.left_running = parent.left_running

    def calling_site(self) -> Site:
        return site_of(calling_frames(), self.site)

    def follow_thread(self) -> Callable[[], None]:
        start = self.site

        def note_site() -> None:
            self.site = site_of(calling_frames(), start)

        return note_site

    def line_of(self, frames: list[FrameType]) -> str:
        return site_of(frames, self.site).line

    @property
    def is_exiting(self) -> bool:
        return self.site.is_exiting or super().is_exiting

    def result(self) -> Any:
        try:
            return super().result()
        except Exception as error:
            caller = asyncio._get_running_loop() and asyncio.current_task()
            if isinstance(caller, LenientBranch) and has_cancelled(error):
                caller.has_seen_cancel = True
            raise

    def throw(self, error: Exception) -> None:
        """Raise an exception where the branch is blocked."""
        if self.awaited is None or self.awaited.done():
            self._watched.to_throw = error
        else:
            self.awaited.set_exception(error)

    def note_throw(self, error: BaseException) -> None:
        # A `TaskGroup` cancels its parent when a task has failed, and raises that task's exception itself.
        is_from_group = self.branches.is_passing_cancel and isinstance(error, asyncio.CancelledError)
        self.has_seen_cancel |= is_from_group or has_cancelled(error)
        if (gathered := getattr(self.awaited, "_children", ())) and not has_cancelled(error):
            self.left_running = tuple(task for task in gathered if isinstance(task, Branch) and not task.done())


@final
class LenientBranches(Branches):
    branch_type = LenientBranch
    is_cancelled = False  # the run's cancellation has begun
    is_passing_cancel = False  # branches are ending with `Cancelled` right now

    def current(self) -> LenientBranch:
        return cast(LenientBranch, super().current())
