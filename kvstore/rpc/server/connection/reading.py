"""Lets connections take turns at being read, so that no burst makes an iteration of the event loop long.

One read of a socket can hold thousands of requests. A session processes only its share of them at once. With the rest
it waits here, and its socket is not read meanwhile. The waiting connections divide a fixed amount of reading in each
iteration. So the more of them wait, the shorter are their turns, and a short burst is not held up by long ones.

Turns are measured in the weight of frames, which http2/connection.py defines.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, Protocol, final

import structlog

log = structlog.get_logger(__name__)

SHARE_MIN: Final = 4096  # a few small calls, which therefore never wait for the bursts of others

# The connections of clients that ignore their rate limit share short turns, with rests between them.
SLOW_TURN_WEIGHT: Final = 12 * 1024
SLOW_REST_SECONDS: Final = 0.004
SLOW_SECONDS: Final = 2.0  # how long a connection stays slow


class Reader(Protocol):
    def take_turn(self, weight_max: int) -> None:
        """Process unread frames up to this weight, and join the turns again if some are left."""

    def abort(self, reason: str) -> None: ...


@final
class ReadingTurns:
    def __init__(self, turn_weight: int, schedule: Callable[[Callable[[], None]], object]) -> None:
        """`schedule` arranges for the next turns, which divide `turn_weight` among them."""
        self._turn_weight = turn_weight
        self._schedule = schedule
        self._waiting: deque[Reader] = deque()
        self.share = turn_weight  # what a connection that is not waiting may process at once

    def join(self, reader: Reader) -> None:
        if not self._waiting:
            self._schedule(self._give_turns)
        self._waiting.append(reader)
        self._update_share()

    def _give_turns(self) -> None:
        count = min(len(self._waiting), self._turn_weight // SHARE_MIN)
        readers = [self._waiting.popleft() for _ in range(count)]
        self._update_share()
        if self._waiting:
            self._schedule(self._give_turns)
        for reader in readers:
            try:
                reader.take_turn(self._turn_weight // count)
            except Exception:  # a bug on one connection must not cost the others their turns
                log.exception("closing a connection after an internal error")
                reader.abort("internal error")

    def _update_share(self) -> None:
        self.share = max(SHARE_MIN, self._turn_weight // (len(self._waiting) + 1))
