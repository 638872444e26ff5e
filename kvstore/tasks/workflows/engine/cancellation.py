"""The cancellation of a workflow run. It has three stages:

1. Requested: the journal has a CANCEL entry, which waits for its turn like any other entry.
2. Delivered: the function's asyncio task, `root`, is cancelled, so it gets a `CancelledError`.
3. Propagated: the run's children are cancelled, and a CANCELLING entry records that. Only then may the function start
   further steps and children to clean up. A child that started earlier would be cancelled with the others.

The scheduler takes a run through these stages, and this module times the last one.
"""

from contextvars import copy_context
from typing import final

from kvstore.tasks.workflows.engine.actions import Actions
from kvstore.tasks.workflows.engine.entry_request import Action, EntryRequest


@final
class ChildCanceller:
    """Delays the cancellation of a run's children until none of them is still being submitted.

    The run learns a child's id only when the submission has ended, so an earlier cancellation would miss that child.
    """

    def __init__(self, actions: Actions) -> None:
        self._actions = actions
        self._submissions: list[EntryRequest] = []
        self._has_started = False

    def track_submissions(self, started_requests: list[EntryRequest]) -> None:
        """Remember the requests that submit a child, and forget the submissions that have ended."""
        self._submissions = self._running_submissions()
        self._submissions += [request for request in started_requests if request.operation.kind == "child"]

    def start_if_ready(self, cancel_children: Action) -> None:
        """Start to cancel the children in the background, at most once."""
        if self._has_started or self._running_submissions():
            return
        self._has_started = True
        self._actions.start(cancel_children, self._actions.writes, copy_context())

    def _running_submissions(self) -> list[EntryRequest]:
        return [request for request in self._submissions if request.task in self._actions.steps.running]
