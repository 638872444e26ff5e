"""A *position* is an event's place in the history: its revision (8 bytes) and sub-revision (4 bytes) as one number.

Both kinds of history rows end in it:

    events     "e" POSITION                ordered by time
    versions   PREFIX INVERTED-POSITION    ordered by key, which PREFIX identifies

An inverted position is the highest position minus the position. It makes a key's newest version sort first.
"""

from typing import Final, final

from kvstore.store.state.mvcc import schema

_POSITION_BYTES: Final = schema.POSITION_BYTES
_SUB_BITS: Final = 32
_POSITION_END: Final = (schema.REVISION_MAX + 1) << _SUB_BITS  # greater than every position


def revision_of(position: int) -> int:
    return position >> _SUB_BITS


def position_of_event(bound: bytes) -> int:
    """Return the first position whose row of `events` is not before `bound`."""
    encoded = bound[len(schema.EVENT) :]
    padded = encoded[:_POSITION_BYTES].ljust(_POSITION_BYTES, b"\0")  # a bound may name only a revision
    position = int.from_bytes(padded, "big")
    if len(encoded) > _POSITION_BYTES:  # a longer bound sorts after the row that it begins with
        position += 1
    return min(position, _POSITION_END)


def event_row_at(position: int) -> bytes:
    return schema.EVENT + position.to_bytes(_POSITION_BYTES, "big")


def _invert(position: int) -> int:
    return _POSITION_END - 1 - position


def position_of_version(row: bytes) -> int:
    return _invert(int.from_bytes(row[-_POSITION_BYTES:], "big"))


def _version_row(prefix: bytes, position: int) -> bytes:
    return prefix + _invert(position).to_bytes(_POSITION_BYTES, "big")


@final
class Span:
    """The positions [first, end) that remain to be read, in one direction."""

    def __init__(self, first: int, end: int, backwards: bool) -> None:
        self.first = first
        self.end = end
        self.backwards = backwards

    def has(self, position: int) -> bool:
        return self.first <= position < self.end

    def before(self, position: int) -> Span:
        """Return the part that is read before `position`."""
        if self.backwards:
            return Span(max(self.first, position + 1), self.end, backwards=True)
        return Span(self.first, min(self.end, position), backwards=False)

    def after(self, position: int) -> Span:
        """Return the part that is read after `position`."""
        if self.backwards:
            return Span(self.first, min(self.end, position), backwards=True)
        return Span(max(self.first, position + 1), self.end, backwards=False)

    @property
    def last(self) -> int:
        return self.first if self.backwards else self.end - 1

    def version_rows(self, prefix: bytes) -> tuple[bytes, bytes]:
        """Return the bounds of a key's versions within the span: from the newest, to the first that is too old."""
        return _version_row(prefix, self.end - 1), _version_row(prefix, self.first - 1)
