"""Works out how far a set of shipped files can be restored.

A restore takes a *base backup* of the whole state, and then *parts*, which are files of the log entries `first` to
`last`, up to the first gap. In this example, `restorable_index` is 150 and `last_index` is 200:

    base (..100)   part 101..150   [151..170 are missing]   part 171..200
"""

from collections.abc import Callable
from typing import final

from kvstore.operations.backup.complete.timeline import Base, Part, chain_after


@final
class Chain:
    """The newest usable base backup and the parts after it. Files can only be added."""

    def __init__(self, is_usable: Callable[[Base | Part], bool], oldest_base_index: int = 0) -> None:
        self._is_usable = is_usable
        self._oldest_base_index = oldest_base_index  # where the oldest usable base backup ends; 0 if there is none

        self.base: Base | None = None
        self.parts: list[Part] = []  # the usable parts after `base`, even beyond a gap
        self.data_bytes = 0  # the bytes of the entries in those parts
        self._unusable_parts: list[Part] = []

        self.last_restorable_file: Base | Part | None = None  # None if nothing can be restored
        self.last_index = 0  # the index of the last entry in any file
        self.last_part: Part | None = None  # the newest part, which may end before the base backup

    @property
    def restorable_index(self) -> int:
        """The index of the last entry that can be restored, from a base backup and an unbroken chain of parts."""
        return self.last_restorable_file.last if self.last_restorable_file else 0

    @property
    def next_part_after(self) -> int:
        """The log index after which the next part must begin.

        The index may precede the newest base backup, so that points in time before that backup stay restorable.
        """
        return self.last_part.last if self.last_part else self._oldest_base_index

    def add(self, file: Base | Part) -> None:
        """Update what can be restored, now that this file is known to exist."""
        self.last_index = max(self.last_index, file.last)
        is_beyond_last_part = self.last_part is None or file.last > self.last_part.last
        if isinstance(file, Part) and is_beyond_last_part:
            self.last_part = file
        if self.base is not None and file.last <= self.base.last:
            return  # the base backup already has these entries

        if isinstance(file, Base):
            self._add_base(file)
        else:
            self._add_part(file)
        if self._overlaps_unusable_part():
            self.last_restorable_file = self.base

    def _add_base(self, base: Base) -> None:
        if not self._is_usable(base):
            return
        if not self._oldest_base_index:
            self._oldest_base_index = base.last
        self.base = base
        self.parts = [part for part in self.parts if part.last > base.last]
        self.data_bytes = sum([part.data_bytes for part in self.parts])
        chain = chain_after(base.last, self.parts)
        self.last_restorable_file = chain[-1] if chain else base

    def _add_part(self, part: Part) -> None:
        if not self._is_usable(part):
            self._unusable_parts.append(part)
            return
        self.parts.append(part)
        self.data_bytes += part.data_bytes
        has_next_entry = part.first <= self.restorable_index + 1 <= part.last
        if self.last_restorable_file is not None and has_next_entry:
            self.last_restorable_file = part

    def _overlaps_unusable_part(self) -> bool:
        """Whether a restore may run into an unusable part, so that only the base backup can be relied on.

        A restore chooses parts by their names. If 101..150 is corrupt, it may choose that part even though 101..120 and
        121..150 are intact.
        """
        if self.base is None:
            return False
        after_base = [part for part in self._unusable_parts if part.last > self.base.last]
        return any(part.first <= self.restorable_index for part in after_base)
