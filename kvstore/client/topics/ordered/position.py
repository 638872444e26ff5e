"""How far an ordered subscriber's delivery has come, and which of the delivered changes may still be committed.

A change's *offset* is its revision and its position (`sub`) in that revision. Committing an offset also commits all
earlier changes.

Delivery *rewinds* after a failure or a seek. Suppose that the program has received changes 5, 6 and 7, and reports that
5 has failed. All three are delivered again. Until then, 6 and 7 are *withdrawn*: committing either would skip 5.
"""

from typing import final

from kvstore.client.topics.ordered.stored_offset import NO_OFFSET
from kvstore.client.types import Change
from kvstore.common.offsets import END_OF_REVISION, Offset


def offset_of(change: Change) -> Offset:
    return change.event.kv.mod_revision, change.sub


def offset_before(change: Change) -> Offset:
    if change.sub:
        return change.revision, change.sub - 1
    return change.revision - 1, END_OF_REVISION


@final
class Position:
    """The position of delivery during one turn, which is the time for which a subscriber holds the lock."""

    def __init__(self, committed: Offset, *, is_first_turn: bool) -> None:
        self.delivered = committed  # the offset of the last change that was delivered or skipped
        self.previous = committed  # the value of `delivered` before the last delivery
        self.newest_dead_letter: Offset | None = None
        self._has_rewound = not is_first_turn  # a later turn begins by rewinding to the committed offset
        self._end_of_earlier_turns = NO_OFFSET if is_first_turn else committed

    def skip_to(self, offset: Offset) -> None:
        self.delivered = max(offset, self.delivered)

    def rewind_one(self) -> None:
        self._has_rewound = True
        self.delivered = self.previous

    def rewind_to(self, offset: Offset) -> None:
        if offset < self.delivered:
            self._has_rewound = True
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
        return offset <= self._end_of_earlier_turns or offset > self.delivered
