"""How far an ordered subscriber's delivery has come, and which of the delivered changes may still be committed.

A change's *offset* is its revision and its position (`sub`) in that revision. Committing an offset also commits all
earlier changes.

Delivery *rewinds* after a failure or a seek. Suppose that the program has received changes 5, 6 and 7, and reports that
5 has failed. All three are delivered again. Until then, 6 and 7 are *withdrawn*: committing either would skip 5.

A later turn begins with such a rewind. If a restore has lost 6 and 7, delivery goes from 5 to a far higher offset, and
they stay withdrawn.
"""

from typing import Final, final

from kvstore.client.topics.ordered.stored_offset import NO_OFFSET
from kvstore.client.types import Change
from kvstore.common.queues.offsets import END_OF_REVISION, Offset

_PRUNING_INTERVAL: Final = 1024  # in changes that are delivered again


def offset_of(change: Change) -> Offset:
    return change.event.kv.mod_revision, change.sub


def offset_before(change: Change) -> Offset:
    if change.sub:
        return change.revision, change.sub - 1
    return change.revision - 1, END_OF_REVISION


@final
class Position:
    """The position of delivery during one turn, which is the time for which a subscriber holds the lock."""

    def __init__(self, committed: Offset, earlier: Position | None) -> None:
        """earlier: the position of the program's previous turn, if it had one."""
        self.delivered = committed  # the offset of the last change that was delivered or skipped
        self.previous = committed  # the value of `delivered` before the last delivery
        self.newest_dead_letter: Offset | None = None
        self._has_rewound = earlier is not None
        self._end_of_earlier_turns = NO_OFFSET if earlier is None else committed
        # The program may hold changes of earlier turns up to this offset.
        self.held_until: Offset = NO_OFFSET if earlier is None else max(earlier._furthest, earlier.delivered)
        self._repeated: set[Offset] = set()  # those that this turn has delivered too, from `_repeated_since` on
        self._repeated_since = NO_OFFSET
        self._furthest: Offset = self.held_until  # the highest offset from which delivery has rewound

    def note_repeat(self, committed: Offset) -> None:
        """Note that the change just delivered is not beyond `held_until`."""
        self._repeated.add(self.delivered)
        if len(self._repeated) % _PRUNING_INTERVAL == 0:
            self._repeated = {offset for offset in self._repeated if offset >= committed}
            self._repeated_since = committed

    def skip_to(self, offset: Offset) -> None:
        self.delivered = max(offset, self.delivered)

    def rewind_one(self) -> None:
        self._has_rewound = True
        self._furthest = max(self._furthest, self.delivered)
        self.delivered = self.previous

    def rewind_to(self, offset: Offset) -> None:
        if offset < self.delivered:
            self._has_rewound = True
            self._furthest = max(self._furthest, self.delivered)
        self.delivered = offset

    def may_have_delivered(self, change: Change) -> bool:
        """Return whether the program may hold the change. After a rewind, it may hold changes beyond `delivered`."""
        return self._has_rewound or offset_of(change) <= self.delivered

    def is_withdrawn(self, change: Change) -> bool:
        """Return whether the change has just been dead-lettered, or has not been delivered again since a rewind."""
        offset = offset_of(change)
        if offset == self.newest_dead_letter:
            return True
        if not self._has_rewound:
            return False
        is_not_repeated = self._repeated_since <= offset <= self.held_until and offset not in self._repeated
        return offset <= self._end_of_earlier_turns or offset > self.delivered or is_not_repeated
