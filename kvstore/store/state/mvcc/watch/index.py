"""An index from a key to its watchers.

Watchers of the same range form a group: they get the same events, which are encoded once for all of them. Finding a
key's groups takes one lookup among the watched single keys, one lookup for each prefix length in use (there are few),
and one comparison for each other range. Such ranges are rare: clients create them only when a user specifies one.
"""

from typing import final

from kvstore.common.key_ranges import contains
from kvstore.store.state.mvcc.schema import after


@final
class Group[W]:
    """The synced watchers of the keys [low, high)."""

    __slots__ = ("high", "low", "watchers")

    def __init__(self, low: bytes, high: bytes | None) -> None:
        self.low = low
        self.high = high
        self.watchers: dict[W, None] = {}  # in the order in which they were added


def prefix_of(low: bytes, high: bytes | None) -> bytes | None:
    """The prefix whose keys are exactly [low, high); None if there is none."""
    if high is None and low in (b"", b"\0"):
        return b""  # the range covers all keys
    # If `low` consists of ff bytes, every later key begins with it.
    prefix_end = after(low) if low.rstrip(b"\xff") else None
    return low if high == prefix_end else None


@final
class WatchIndex[W]:
    def __init__(self) -> None:
        self._exact: dict[bytes, Group[W]] = {}  # the watchers of single keys
        self._prefixes: dict[int, dict[bytes, Group[W]]] = {}  # by the length of the prefix, then by the prefix
        self._others: dict[tuple[bytes, bytes | None], Group[W]] = {}

    def add(self, low: bytes, high: bytes | None, watcher: W) -> None:
        is_single_key = high == low + b"\0"
        if is_single_key:
            group = self._exact.setdefault(low, Group(low, high))
        elif (prefix := prefix_of(low, high)) is not None:
            same_length = self._prefixes.setdefault(len(prefix), {})
            group = same_length.setdefault(prefix, Group(low, high))
        else:
            group = self._others.setdefault((low, high), Group(low, high))
        group.watchers[watcher] = None

    def remove(self, low: bytes, high: bytes | None, watcher: W) -> None:
        is_single_key = high == low + b"\0"
        if is_single_key:
            _remove(self._exact, low, watcher)
        elif (prefix := prefix_of(low, high)) is not None:
            _remove(self._prefixes[len(prefix)], prefix, watcher)
            if not self._prefixes[len(prefix)]:
                del self._prefixes[len(prefix)]
        else:
            _remove(self._others, (low, high), watcher)

    def find(self, key: bytes) -> list[Group[W]]:
        """Return the groups whose ranges contain the key."""
        groups = []
        group = self._exact.get(key)
        if group is not None:
            groups.append(group)
        for length, prefixes in self._prefixes.items():
            # If the key is shorter than `length`, the slice is too short to match any of these prefixes.
            group = prefixes.get(key[:length])
            if group is not None:
                groups.append(group)
        for group in self._others.values():
            if contains(group.low, group.high, key):
                groups.append(group)
        return groups

    def groups(self) -> list[Group[W]]:
        groups = list(self._exact.values())
        for prefixes in self._prefixes.values():
            groups.extend(prefixes.values())
        groups.extend(self._others.values())
        return groups


def _remove[K, W](table: dict[K, Group[W]], key: K, watcher: W) -> None:
    group = table[key]
    del group.watchers[watcher]
    if not group.watchers:
        del table[key]
