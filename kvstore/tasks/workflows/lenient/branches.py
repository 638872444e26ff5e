"""The branches of a *lenient* run, whose workflow is not strict. They track their call sites and the cancellation.

A branch is an asyncio task of a workflow run. A `Site` is a line of the user's code, with the calls that led there.
"""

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
    depth = 0  # the number of its ancestors
    site = Site()  # where it was started
    last_record = 0  # in a replay: the number of the first journal entry of its last operation
    has_seen_cancel = False  # `Cancelled` has been raised in this branch
    has_resumed_work = False  # the branch has caught `Cancelled` and tried to continue its normal work
    late_parent: "LenientBranch | None" = None  # its parent, if it was started after the cancellation began

    def _inherit(self, parent: Branch) -> None:
        assert isinstance(parent, LenientBranch)
        self.depth = parent.depth + 1
        self.site = parent.calling_site()
        self.last_record = parent.last_record
        self.has_seen_cancel = parent.has_seen_cancel
        self.has_resumed_work = parent.has_resumed_work
        if self.branches.is_cancelled:
            self.late_parent = parent

    def calling_site(self) -> Site:
        return site_of(calling_frames(), self.site)

    def follow_thread(self) -> Callable[[], None]:
        """Return a function that sets `site` from a thread's stack, which the branch's own stack does not show."""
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
        """Return the task's result. If that raises `Cancelled`, note that the calling branch has seen it too."""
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
            self._proxy.to_throw = error  # the branch is about to resume, and gets the error then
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
    is_passing_cancel = False  # true while child branches are propagating `Cancelled` to their parents

    def current(self) -> LenientBranch:
        return cast(LenientBranch, super().current())
