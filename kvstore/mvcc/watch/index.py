"""An index from a key to its watchers.

Watchers of the same range form a group: they get the same events, which are encoded once for all of them. Finding a
key's groups takes one lookup among the watched single keys, one lookup for each prefix length in use (there are few),
and one comparison for each other range. Such ranges are rare: clients create them only when a user specifies one.
"""

from typing import Generic, TypeVar, final

from kvstore.common.key_ranges import contains
from kvstore.mvcc.schema import after

K = TypeVar("K")
W = TypeVar("W")  # the type of a watcher, which is opaque to the index


@final
class Group(Generic[W]):
    """The synced watchers of the keys [low, high)."""

    __slots__ = ("high", "low", "watchers")

    def __init__(self, low: bytes, high: bytes | None) -> None:
        self.low = low
        self.high = high
        self.watchers: dict[W, None] = {}  # in the order in which they were added


def prefix_of(low: bytes, high: bytes | None) -> bytes | None:
    """The prefix whose keys are exactly [low, high); None if there is none."""
    if high is None:
        # An unbounded range is a prefix in two cases: `low` is "" or "\0", so it covers all keys; or `low` is all ff
        # bytes, so every later key starts with `low`.
        return b"" if low in (b"", b"\0") else low if low.count(b"\xff") == len(low) else None
    return low if low.rstrip(b"\xff") and high == after(low) else None


@final
class WatchIndex(Generic[W]):
    def __init__(self) -> None:
        self._exact: dict[bytes, Group[W]] = {}
        self._prefixes: dict[int, dict[bytes, Group[W]]] = {}  # by the length of the prefix, then by the prefix
        self._others: dict[tuple[bytes, bytes | None], Group[W]] = {}

    def add(self, low: bytes, high: bytes | None, watcher: W) -> None:
        if high == low + b"\0":
            group = self._exact.setdefault(low, Group(low, high))
        elif (prefix := prefix_of(low, high)) is not None:
            group = self._prefixes.setdefault(len(prefix), {}).setdefault(prefix, Group(low, high))
        else:
            group = self._others.setdefault((low, high), Group(low, high))
        group.watchers[watcher] = None

    def remove(self, low: bytes, high: bytes | None, watcher: W) -> None:
        if high == low + b"\0":
            _remove(self._exact, low, watcher)
        elif (prefix := prefix_of(low, high)) is not None:
            _remove(self._prefixes[len(prefix)], prefix, watcher)
            if not self._prefixes[len(prefix)]:
                del self._prefixes[len(prefix)]
        else:
            _remove(self._others, (low, high), watcher)

    def find(self, key: bytes) -> list[Group[W]]:
        found = []
        if (group := self._exact.get(key)) is not None:
            found.append(group)
        for length, prefixes in self._prefixes.items():
            # If the key is shorter than `length`, the slice is too short to match any of these prefixes.
            if (group := prefixes.get(key[:length])) is not None:
                found.append(group)
        for group in self._others.values():
            if contains(group.low, group.high, key):
                found.append(group)
        return found

    def groups(self) -> list[Group[W]]:
        return [
            *self._exact.values(),
            *(group for prefixes in self._prefixes.values() for group in prefixes.values()),
            *self._others.values(),
        ]


def _remove(table: dict[K, Group[W]], at: K, watcher: W) -> None:
    group = table[at]
    del group.watchers[watcher]
    if not group.watchers:
        del table[at]
