"""The object that `current()` returns in a step."""

from collections.abc import Callable
from typing import final

from kvstore.tasks.change import Attempt, Change, do_nothing


@final
class StepAttempt(Attempt):
    _record_key: Callable[[], None] = staticmethod(do_nothing)  # records that the step takes its idempotency key

    @property
    def idempotency_key(self) -> str:
        if not self._is_over:
            self._record_key()
        return self._idempotency_key

    @idempotency_key.setter
    def idempotency_key(self, key: str) -> None:
        self._idempotency_key = key

    def _discard(self) -> None:
        """Forget the conditions, writes and tasks that the step has collected."""
        Change.__init__(self, self._app, self._limits)
