"""Tracks which log entries can be restored from a timeline (a cluster's shipped log).

A timeline consists of base backups and *parts*, which are files of consecutive log entries.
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
_PAGE_NAMES: Final = 1000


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
        self.corrupt_count = 0  # these, and the marked files of backup jobs
        self._bad: list[Part] = []  # the unusable parts
        self._start = 0  # the index of the last entry in the oldest usable base backup
        self._added: list[Base | Part] | None = None  # the files stored since the current listing began

    @property
    def restorable(self) -> int:
        """The index of the last entry that can be restored, from a base backup and an unbroken chain of parts."""
        return self.point.last if self.point else 0

    @property
    def next_part_after(self) -> int:
        """The log index after which the next part must begin.

        The index may precede the newest base backup, so that points in time before that backup stay restorable.
        """
        return self.last_part.last if self.last_part else self._start

    @property
    def is_cheap_to_list(self) -> bool:
        return len(self.parts) < _PAGE_NAMES

    def add(self, file: Base | Part) -> None:
        """Note a file that has been stored."""
        self.unusable.discard(file.name)
        if self._added is not None:
            self._added.append(file)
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
        self._added = added
        try:
            corrupt, backups = await in_daemon_thread(self._marked)
            bases, parts = await in_daemon_thread(lambda: _newest_files(self.timeline, unusable | corrupt))
        finally:
            self._added = None
        self.corrupt = corrupt
        self.corrupt_count = len(corrupt) + backups
        self.base = self.point = self.last_part = None
        self.parts, self.data_bytes, self.last, self.listed_at = [], 0, 0, self._now()
        self._start = bases[0].last if bases else 0
        self._bad = []
        listed: list[Base | Part] = [*bases[-1:], *sorted(parts, key=lambda part: part.first)]
        for file in listed + added:
            self._note(file)
        self.audit_seconds = AUDIT_SECONDS * (1 + len(parts) // _PAGE_NAMES)

    def _marked(self) -> tuple[set[str], int]:
        """Return the timeline's files that are marked as corrupt, and the number of such backup files. Blocks."""
        own = corruption_mark(f"{FOLDER}/{self.timeline.name}/")
        marks = [name for name, _ in self._root.list(FOLDER) if name.startswith(corruption_mark(""))]
        backups = [name for name in marks if not name.startswith(corruption_mark(f"{FOLDER}/"))]
        shipped = [name for name in marks if name.startswith(own)]
        files: list[Base | Part] = [*self.timeline.bases(), *self.timeline.parts()] if shipped else []
        present = {own + file.name.replace("/", "_"): file.name for file in files}
        present |= {corruption_mark(name): name for name, _ in (job_files(self._root) if backups else ())}
        for name in sorted({*shipped, *backups} - present.keys()):  # pruning or a lifecycle rule has deleted the file
            with suppress(Forbidden):
                self._root.delete(name)
        return {present[name] for name in shipped if name in present}, len(present.keys() & backups)

    def _note(self, file: Base | Part) -> None:
        self.last = max(self.last, file.last)
        if isinstance(file, Part) and (self.last_part is None or file.last > self.last_part.last):
            self.last_part = file
        if self.base is not None and file.last <= self.base.last:
            return
        if not file.size or file.name in self.unusable or file.name in self.corrupt:
            self._bad += [file] if isinstance(file, Part) else []
        elif isinstance(file, Base):
            self._start = self._start or file.last
            self.base, self.parts = file, [part for part in self.parts if part.last > file.last]
            self.data_bytes = sum([part.data_bytes for part in self.parts])
            chain = chain_after(file.last, self.parts)
            self.point = chain[-1] if chain else file
        else:
            self.parts.append(file)
            self.data_bytes += file.data_bytes
            if self.point is not None and file.first - 1 <= self.point.last < file.last:
                self.point = file
        # A restore chooses parts by their names, so it may read a bad one even if another has the same entries.
        if self.base and any(self.base.last < bad.last and bad.first <= self.restorable for bad in self._bad):
            self.point = self.base


def _newest_files(timeline: Timeline, unusable: set[str]) -> tuple[list[Base], list[Part]]:
    """List the usable base backups, and the parts that follow the newest of them.

    If no parts follow it, the next older base backup is tried, and so on.
    """
    bases = [base for base in timeline.bases() if base.size and base.name not in unusable]
    starts = [base.last for base in reversed(bases)] or [0]
    return bases, next(filter(None, map(timeline.parts, starts)), [])
