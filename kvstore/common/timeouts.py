"""`asyncio.timeout`, corrected for Python 3.11.0 to 3.11.2, of which Debian 12 ships the last.

There, a timeout that expires in a task which was cancelled earlier raises CancelledError instead of TimeoutError
(CPython issue 102780). That would abort the task's cleanup at its first slow call.
"""

import asyncio
from collections.abc import Coroutine
from types import TracebackType
from typing import Any, cast


def timeout(seconds: float | None) -> asyncio.Timeout:
    return CorrectedTimeout(None if seconds is None else asyncio.get_running_loop().time() + seconds)


class CorrectedTimeout(asyncio.Timeout):  # type: ignore[misc]
    def __aenter__(self) -> Coroutine[Any, Any, Any]:
        """This is no coroutine, because its frame would change the call sites that workflows have recorded."""
        self._caller = cast("asyncio.Task[Any]", asyncio.current_task())
        self._earlier_cancellations = self._caller.cancelling()
        return super().__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await super().__aexit__(kind, error, traceback)
        is_only_cancellation = self.expired() and self._caller.cancelling() <= self._earlier_cancellations
        if kind is asyncio.CancelledError and is_only_cancellation:
            raise TimeoutError from error
