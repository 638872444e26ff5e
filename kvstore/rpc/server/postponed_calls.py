"""Briefly postpone the admitted calls of a client that floods the server, so that they can be batched.

A client that floods the server at a limit of 1,000 puts a second gets one put admitted every millisecond. Each of these
would need a log entry of its own, and so delay the other clients. They therefore wait until another client's put
arrives, and share its log entry. If none arrives, they proceed together after POSTPONE_SECONDS, or when POSTPONED_MAX
of them are waiting.
"""

import asyncio
from typing import Final, NamedTuple, final

from kvstore.rpc.server.base import Call, CallHandler

# How long an admitted call of a flooding client may wait to be batched with another client's call.
POSTPONE_SECONDS: Final = 0.1
# The most calls of one method that are postponed. More would slow down the call that they are batched with.
POSTPONED_MAX: Final = 16


def can_postpone(time_remaining: float | None, tokens: float, per_second: int) -> bool:
    """Whether postponing a call would neither endanger its deadline nor lower the rate that its client achieves."""
    has_time = time_remaining is None or time_remaining > 2 * POSTPONE_SECONDS
    tokens_gained_meanwhile = per_second * POSTPONE_SECONDS
    is_bucket_nearly_empty = tokens < tokens_gained_meanwhile
    return has_time and is_bucket_nearly_empty


class _Batch(NamedTuple):
    calls: list[Call]
    timer: asyncio.TimerHandle  # releases the calls if no other call arrives


@final
class PostponedCalls:
    """The waiting calls of all methods."""

    def __init__(self) -> None:
        self.batches: dict[str, _Batch] = {}  # by method

    def add(self, method: str, call: Call, proceed: CallHandler) -> None:
        """Postpone a call. It is passed to `proceed` after the timeout, unless `release_into` releases it earlier."""
        if method not in self.batches:
            timer = asyncio.get_running_loop().call_later(POSTPONE_SECONDS, self._on_timeout, method, proceed)
            self.batches[method] = _Batch([], timer)
        self.batches[method].calls.append(call)

    def release_into(self, admitted: list[Call], method: str) -> None:
        """Append the method's waiting calls to `admitted`, if that has calls to join or if the batch is full."""
        is_full = len(self.batches[method].calls) >= POSTPONED_MAX
        if admitted or is_full:
            admitted.extend(self._take(method))

    def _on_timeout(self, method: str, proceed: CallHandler) -> None:
        if calls := self._take(method):
            proceed(calls)

    def _take(self, method: str) -> list[Call]:
        batch = self.batches.pop(method)
        batch.timer.cancel()
        return [call for call in batch.calls if not call.cancelled]
