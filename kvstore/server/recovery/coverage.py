"""Tracks which log entries can be restored from a timeline (a cluster's shipped log).

A timeline consists of base backups and *parts*, which are files of consecutive log entries.

A file's `last` is the index of its last entry. In this example, `restorable_index` is 150 and `last_index` is 200:

    base (..100)   part 101..150   [151..170 are missing]   part 171..200

A file that exists is still *unusable* in three cases: it is empty, this member has found it *unreadable*, or
`kvctl backup verify` has *marked* it as corrupt. The mark is a file named log/corrupt-PATH with "_" for each "/".
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final, final

from kvstore.backup.complete.archive import job_files
from kvstore.backup.complete.bucket import Bucket
from kvstore.backup.complete.drivers import Forbidden
from kvstore.backup.complete.timeline import FOLDER, Base, Part, Timeline, chain_after, corruption_mark
from kvstore.server.recovery.daemon_threads import in_daemon_thread

AUDIT_SECONDS: Final = 15.0  # the time between full listings; it grows by this much per _PAGE_NAMES parts
_PAGE_NAMES: Final = 1000  # the names that an object store lists in one request


@final
class Coverage:
    """The known files of a timeline. Use it on the event loop, one listing at a time. Listings raise BackupError."""

    def __init__(self, root: Bucket, name: str, now: Callable[[], float]) -> None:
        self.timeline = Timeline.of(root, name)
        self._root = root
        self.listed_at: float | None = None  # when the last complete listing succeeded
        self.listing_seconds = AUDIT_SECONDS  # the time between two complete listings
        self._now = now

        self.base: Base | None = None  # the newest usable base backup
        self.parts: list[Part] = []  # the parts after that base backup
        self.data_bytes = 0  # the bytes of the entries in those parts
        self.last_restorable_file: Base | Part | None = None  # None if nothing can be restored
        self.last_index = 0  # the index of the last entry in any file
        self.last_part: Part | None = None  # the newest part, which may end before the base backup

        self.unreadable: set[str] = set()  # the files that this member could not read
        self.marked_corrupt: set[str] = set()  # the files that `kvctl backup verify` has marked
        self.corrupt_count = 0  # the files in `marked_corrupt`, plus the marked files of backup jobs
        self._unusable_parts: list[Part] = []
        self._oldest_base_index = 0  # the index of the last entry in the oldest usable base backup
        self._added_while_listing: list[Base | Part] | None = None  # the files stored since the current listing began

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

    @property
    def is_cheap_to_list(self) -> bool:
        return len(self.parts) < _PAGE_NAMES

    def add(self, file: Base | Part) -> None:
        """Note a file that has been stored."""
        self.unreadable.discard(file.name)
        if self._added_while_listing is not None:
            self._added_while_listing.append(file)
        self._include(file)

    async def list_new(self) -> None:
        """List only the parts after the known ones, which takes one request."""
        after = self.next_part_after
        for part in await in_daemon_thread(lambda: self.timeline.parts(after)):
            self._include(part)

    async def list_all(self) -> None:
        """List all files again, and forget those that have vanished."""
        unreadable = set(self.unreadable)
        added = list[Base | Part]()
        self._added_while_listing = added
        try:
            marked_corrupt, corrupt_backups = await in_daemon_thread(self._sweep_corruption_marks)
            bases, parts = await in_daemon_thread(lambda: _newest_files(self.timeline, unreadable | marked_corrupt))
        finally:
            self._added_while_listing = None

        self.marked_corrupt = marked_corrupt
        self.corrupt_count = len(marked_corrupt) + corrupt_backups
        self.listed_at = self._now()

        self._forget_files()
        if bases:
            self._oldest_base_index = bases[0].last
        # Only the newest base backup counts. The listing may have missed the files that were stored meanwhile.
        listed: list[Base | Part] = [*bases[-1:], *sorted(parts, key=lambda part: part.first)]
        for file in listed + added:
            self._include(file)
        self.listing_seconds = AUDIT_SECONDS * (1 + len(parts) // _PAGE_NAMES)

    def _forget_files(self) -> None:
        self.base = None
        self.parts = []
        self.data_bytes = 0
        self.last_restorable_file = None
        self.last_index = 0
        self.last_part = None
        self._unusable_parts = []
        self._oldest_base_index = 0

    def _sweep_corruption_marks(self) -> tuple[set[str], int]:
        """Delete the marks of files that are gone, and report the other marks. Blocks.

        Returns the names of this timeline's marked files, and the number of marked files of backup jobs.
        """
        timeline_prefix = corruption_mark(f"{FOLDER}/{self.timeline.name}/")
        any_timeline_prefix = corruption_mark(f"{FOLDER}/")
        any_mark_prefix = corruption_mark("")
        marks = [name for name, _ in self._root.list(FOLDER) if name.startswith(any_mark_prefix)]
        timeline_marks = {mark for mark in marks if mark.startswith(timeline_prefix)}
        backup_marks = {mark for mark in marks if not mark.startswith(any_timeline_prefix)}

        file_by_mark = {}  # the names of the files, by the mark that each would have
        if timeline_marks:
            files: list[Base | Part] = [*self.timeline.bases(), *self.timeline.parts()]
            for file in files:
                file_by_mark[timeline_prefix + file.name.replace("/", "_")] = file.name
        if backup_marks:
            for name, _ in job_files(self._root):
                file_by_mark[corruption_mark(name)] = name

        # Pruning or a lifecycle rule has deleted the files of these marks.
        orphans = (timeline_marks | backup_marks) - file_by_mark.keys()
        for mark in sorted(orphans):
            with suppress(Forbidden):
                self._root.delete(mark)

        marked_corrupt = {file_by_mark[mark] for mark in timeline_marks - orphans}
        return marked_corrupt, len(backup_marks - orphans)

    def _include(self, file: Base | Part) -> None:
        """Update what can be restored, now that this file is known to exist."""
        self.last_index = max(self.last_index, file.last)
        is_beyond_last_part = self.last_part is None or file.last > self.last_part.last
        if isinstance(file, Part) and is_beyond_last_part:
            self.last_part = file
        if self.base is not None and file.last <= self.base.last:
            return  # the base backup already has these entries

        if isinstance(file, Base):
            self._include_base(file)
        else:
            self._include_part(file)
        if self._may_restore_read_unusable_part():
            self.last_restorable_file = self.base

    def _include_base(self, base: Base) -> None:
        if not self._is_usable(base):
            return
        if not self._oldest_base_index:
            self._oldest_base_index = base.last
        self.base = base
        self.parts = [part for part in self.parts if part.last > base.last]
        self.data_bytes = sum([part.data_bytes for part in self.parts])
        chain = chain_after(base.last, self.parts)
        self.last_restorable_file = chain[-1] if chain else base

    def _include_part(self, part: Part) -> None:
        if not self._is_usable(part):
            self._unusable_parts.append(part)
            return
        self.parts.append(part)
        self.data_bytes += part.data_bytes
        has_next_entry = part.first <= self.restorable_index + 1 <= part.last
        if self.last_restorable_file is not None and has_next_entry:
            self.last_restorable_file = part

    def _is_usable(self, file: Base | Part) -> bool:
        if not file.size:
            return False
        return file.name not in self.unreadable and file.name not in self.marked_corrupt

    def _may_restore_read_unusable_part(self) -> bool:
        """Whether a restore may run into an unusable part, so that only the base backup can be relied on.

        A restore chooses parts by their names. If 101..150 is corrupt, it may choose that part even though 101..120 and
        121..150 are intact.
        """
        if self.base is None:
            return False
        after_base = [part for part in self._unusable_parts if part.last > self.base.last]
        return any(part.first <= self.restorable_index for part in after_base)


def _newest_files(timeline: Timeline, unusable: set[str]) -> tuple[list[Base], list[Part]]:
    """List the usable base backups, and the parts that follow the newest of them.

    If no parts follow it, the next older base backup is tried, and so on.
    """
    bases = [base for base in timeline.bases() if base.size and base.name not in unusable]
    if not bases:
        return [], timeline.parts(after=0)
    for base in reversed(bases):
        parts = timeline.parts(base.last)
        if parts:
            return bases, parts
    return bases, []
