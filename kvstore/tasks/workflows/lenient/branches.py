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
    late_parent: "LenientBranch | None" = None  # its parent, if it was started after the cancellation began

    def _inherit(self, parent: Branch) -> None:
        assert isinstance(parent, LenientBranch)
        self.depth = parent.depth + 1
        self.site = parent.calling_site()
        self.position = parent.position
        self.has_seen_cancel = parent.has_seen_cancel
        self.is_persisting = parent.is_persisting
        if self.branches.is_cancelled:
            self.late_parent = parent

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
        """A branch that gets `Cancelled` from this call has seen the cancellation too."""
        try:
            return super().result()
        except Exception as error:
            caller = asyncio.current_task() if asyncio._get_running_loop() else None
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
        if is_from_group or has_cancelled(error):
            self.has_seen_cancel = True


@final
class LenientBranches(Branches):
    branch_type = LenientBranch
    is_cancelled = False  # the run's cancellation has begun
    is_passing_cancel = False  # branches are ending with `Cancelled` right now

    def current(self) -> LenientBranch:
        return cast(LenientBranch, super().current())
