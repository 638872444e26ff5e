"""Lists the files of a timeline (a cluster's shipped log), to know which log entries can be restored from it.

    await coverage.list_all()
    coverage.chain.restorable_index   # the last entry that a restore would reach

A timeline consists of base backups and *parts*, which are files of consecutive log entries. A file's `last` is the
index of its last entry. A file that exists is still *unusable* in three cases: it is empty, this member has found it
*unreadable*, or `kvctl backup verify` has *marked* it as corrupt.
"""

from collections.abc import Callable
from typing import Final, final

from kvstore.common.daemon_threads import in_daemon_thread
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.timeline import Base, Part, Timeline
from kvstore.operations.recovery.chain import Chain
from kvstore.operations.recovery.corruption_marks import sweep_marks

FULL_LISTING_SECONDS: Final = 15.0  # the time between full listings; it grows by this much per _PAGE_NAMES parts
_PAGE_NAMES: Final = 1000  # the names that an object store lists in one request


@final
class Coverage:
    """The known files of a timeline. Use it on the event loop, one listing at a time. Listings raise BackupError."""

    def __init__(self, root: Bucket, name: str, now: Callable[[], float]) -> None:
        self.timeline = Timeline.of(root, name)
        self._root = root
        self._now = now
        self.chain = Chain(self._is_usable)  # what can be restored; each full listing replaces this object

        self.listed_at: float | None = None  # when the last full listing succeeded
        self.listing_seconds = FULL_LISTING_SECONDS  # the time between two full listings
        self._added_while_listing: list[Base | Part] | None = None  # None unless a full listing is running

        self.unreadable: set[str] = set()  # file names; whoever fails to read a file adds it
        self.marked_corrupt: set[str] = set()  # file names
        self.corrupt_count = 0  # also counts the marked files that the scheduled backup job has written to `root`

    @property
    def is_cheap_to_list(self) -> bool:
        return len(self.chain.parts) < _PAGE_NAMES

    def add(self, file: Base | Part) -> None:
        """Note a file that has been stored."""
        self.unreadable.discard(file.name)
        if self._added_while_listing is not None:
            self._added_while_listing.append(file)
        self.chain.add(file)

    async def list_new(self) -> None:
        """List only the parts after the known ones, which takes one request."""
        after = self.chain.next_part_after
        for part in await in_daemon_thread(lambda: self.timeline.parts(after)):
            self.chain.add(part)

    async def list_all(self) -> None:
        """List all files again, and forget those that have vanished."""
        unreadable = set(self.unreadable)
        added = list[Base | Part]()  # the listing may miss the files that are stored meanwhile
        self._added_while_listing = added
        try:
            marked = await in_daemon_thread(lambda: sweep_marks(self._root, self.timeline))
            bases, parts = await in_daemon_thread(lambda: _list_files(self.timeline, unreadable | marked.of_timeline))
        finally:
            self._added_while_listing = None

        self.marked_corrupt = marked.of_timeline
        self.corrupt_count = len(marked.of_timeline) + len(marked.of_backup_job)
        self.listed_at = self._now()
        self.listing_seconds = FULL_LISTING_SECONDS * (1 + len(parts) // _PAGE_NAMES)
        self.chain = self._chain_of(bases, parts)
        for file in added:
            self.chain.add(file)

    def _chain_of(self, bases: list[Base], parts: list[Part]) -> Chain:
        chain = Chain(self._is_usable, oldest_base_index=bases[0].last if bases else 0)
        if bases:
            chain.add(bases[-1])  # only the newest base backup counts
        for part in sorted(parts, key=lambda part: part.first):
            chain.add(part)
        return chain

    def _is_usable(self, file: Base | Part) -> bool:
        if not file.size:
            return False
        return file.name not in self.unreadable and file.name not in self.marked_corrupt


def _list_files(timeline: Timeline, unusable: set[str]) -> tuple[list[Base], list[Part]]:
    """List all usable base backups, the oldest first, and the parts that follow the newest of them.

    If no parts follow it, the next older base backup is tried, and so on. That finds the last part, after which
    shipping continues, without listing all parts.
    """
    bases = [base for base in timeline.bases() if base.size and base.name not in unusable]
    if not bases:
        return [], timeline.parts(after=0)
    for base in reversed(bases):
        parts = timeline.parts(base.last)
        if parts:
            return bases, parts
    return bases, []
