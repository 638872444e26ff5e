"""Tracks which log entries can be restored from a timeline (a cluster's shipped log).

A timeline consists of base backups and *parts*, which are files of consecutive log entries.

A file's `last` is the index of its last entry. In this example, `restorable` is 150 and `last` is 200:

    base (..100)   part 101..150   [151..170 are missing]   part 171..200

`kvctl backup verify` *marks* a corrupt file by storing another one, named log/corrupt-PATH with "_" for each "/".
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
        self.audit_seconds = AUDIT_SECONDS  # the time between two complete listings
        self._now = now

        self.base: Base | None = None  # the newest usable base backup
        self.parts: list[Part] = []  # the parts after that base backup
        self.data_bytes = 0  # the bytes of the entries in those parts
        self.point: Base | Part | None = None  # the last file that a restore of the newest state needs
        self.last = 0  # the index of the last entry in any file
        self.last_part: Part | None = None  # the newest part, which may end before the base backup

        self.unusable: set[str] = set()  # the files that this member could not read
        self.corrupt: set[str] = set()  # the files that `kvctl backup verify` has marked
        self.corrupt_count = 0  # the files in `corrupt`, plus the marked files of backup jobs
        self._bad_parts: list[Part] = []  # the unusable parts
        self._oldest_base_index = 0  # the index of the last entry in the oldest usable base backup
        self._added_while_listing: list[Base | Part] | None = None  # the files stored since the current listing began

    @property
    def restorable(self) -> int:
        """The index of the last entry that can be restored, from a base backup and an unbroken chain of parts."""
        return self.point.last if self.point else 0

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
        self.unusable.discard(file.name)
        if self._added_while_listing is not None:
            self._added_while_listing.append(file)
        self._note(file)

    async def list_new(self) -> None:
        """List only the parts after the known ones, which takes one request."""
        after = self.next_part_after
        for part in await in_daemon_thread(lambda: self.timeline.parts(after)):
            self._note(part)

    async def list_all(self) -> None:
        """List all files again, and forget those that have vanished."""
        unusable = set(self.unusable)
        added = list[Base | Part]()
        self._added_while_listing = added
        try:
            corrupt, corrupt_backups = await in_daemon_thread(self._sweep_corruption_marks)
            bases, parts = await in_daemon_thread(lambda: _newest_files(self.timeline, unusable | corrupt))
        finally:
            self._added_while_listing = None

        self.corrupt = corrupt
        self.corrupt_count = len(corrupt) + corrupt_backups
        self.listed_at = self._now()

        self._forget_files()
        if bases:
            self._oldest_base_index = bases[0].last
        # Only the newest base backup counts. The listing may have missed the files that were stored meanwhile.
        listed: list[Base | Part] = [*bases[-1:], *sorted(parts, key=lambda part: part.first)]
        for file in listed + added:
            self._note(file)
        self.audit_seconds = AUDIT_SECONDS * (1 + len(parts) // _PAGE_NAMES)

    def _forget_files(self) -> None:
        self.base = None
        self.parts = []
        self.data_bytes = 0
        self.point = None
        self.last = 0
        self.last_part = None
        self._bad_parts = []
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

        existing = {}  # the names of the files, by the mark that each would have
        if timeline_marks:
            files: list[Base | Part] = [*self.timeline.bases(), *self.timeline.parts()]
            for file in files:
                existing[timeline_prefix + file.name.replace("/", "_")] = file.name
        if backup_marks:
            for name, _ in job_files(self._root):
                existing[corruption_mark(name)] = name

        # Pruning or a lifecycle rule has deleted the files of these marks.
        orphans = (timeline_marks | backup_marks) - existing.keys()
        for mark in sorted(orphans):
            with suppress(Forbidden):
                self._root.delete(mark)

        corrupt = {existing[mark] for mark in timeline_marks - orphans}
        return corrupt, len(backup_marks - orphans)

    def _note(self, file: Base | Part) -> None:
        """Update what can be restored, now that this file is known to exist."""
        self.last = max(self.last, file.last)
        is_beyond_last_part = self.last_part is None or file.last > self.last_part.last
        if isinstance(file, Part) and is_beyond_last_part:
            self.last_part = file
        if self.base is not None and file.last <= self.base.last:
            return  # the base backup already has these entries

        if isinstance(file, Base):
            self._note_base(file)
        else:
            self._note_part(file)
        if self._may_read_bad_part():
            self.point = self.base

    def _note_base(self, base: Base) -> None:
        if not self._is_usable(base):
            return
        if not self._oldest_base_index:
            self._oldest_base_index = base.last
        self.base = base
        self.parts = [part for part in self.parts if part.last > base.last]
        self.data_bytes = sum([part.data_bytes for part in self.parts])
        chain = chain_after(base.last, self.parts)
        self.point = chain[-1] if chain else base

    def _note_part(self, part: Part) -> None:
        if not self._is_usable(part):
            self._bad_parts.append(part)
            return
        self.parts.append(part)
        self.data_bytes += part.data_bytes
        has_next_entry = part.first <= self.restorable + 1 <= part.last
        if self.point is not None and has_next_entry:
            self.point = part

    def _is_usable(self, file: Base | Part) -> bool:
        if not file.size:
            return False
        return file.name not in self.unusable and file.name not in self.corrupt

    def _may_read_bad_part(self) -> bool:
        """A restore chooses parts by their names, so it may read a bad one even if another has the same entries."""
        if self.base is None:
            return False
        after_base = [part for part in self._bad_parts if part.last > self.base.last]
        return any(part.first <= self.restorable for part in after_base)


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
