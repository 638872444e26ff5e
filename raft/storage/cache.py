"""A size-bounded cache of the newest entries. Most reads, for replication and for applying, request these."""

from typing import Final, final

from raft.types import Entry, Index

_OVERHEAD: Final = 150  # bytes that an entry takes besides its data


@final
class EntryCache:
    """Holds consecutive entries. Reading during another thread's write is safe unless it replaces those entries."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._low = 1  # the index of the oldest entry, if there is one
        self._entries: dict[Index, Entry] = {}

    def run(self, low: Index, high: Index, bytes_max: int) -> list[Entry]:
        """Return consecutive entries from `low` up to `high`. Stop before an entry that is not cached, or after the
        entry that takes the total size beyond `bytes_max`.
        """
        entries = self._entries
        found: list[Entry] = []
        for index in range(low, high + 1):
            entry = entries.get(index)
            if entry is None:
                break
            found.append(entry)
            bytes_max -= len(entry.data)
            if bytes_max < 0:
                break
        return found

    def add(self, entries: list[Entry]) -> None:
        """Add `entries`, which must follow the newest cached entry."""
        if not self._entries:
            self._low = entries[0].index
        assert entries[0].index == self._low + len(self._entries), f"gap in the cache before {entries[0]}"
        for entry in entries:
            self._entries[entry.index] = entry
            self._bytes += len(entry.data) + _OVERHEAD
        while self._bytes > self._bytes_max:
            self._forget(self._low)
            self._low += 1

    def cut(self, index: Index) -> None:
        """Drop the entries after `index`."""
        for beyond in range(max(index + 1, self._low), self._low + len(self._entries)):
            self._forget(beyond)

    def compact(self, index: Index) -> None:
        """Drop the entries up to `index`."""
        while self._entries and self._low <= index:
            self._forget(self._low)
            self._low += 1

    def _forget(self, index: Index) -> None:
        self._bytes -= len(self._entries.pop(index).data) + _OVERHEAD
