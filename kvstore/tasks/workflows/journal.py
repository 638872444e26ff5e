"""A worker's copy of a run's journal. A run acts only on what it finds here, whether it is replaying or not.

Entries are numbered from 1, so the number 0 means none. The entries of one *operation*, such as a step, share a key,
and the first of them is the operation's *record*. `is_record` is true for any entry that a worker has written. The
cluster writes the others, such as signals. *Log time* is the cluster's clock, which never goes back.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import final

from kvstore.common.task_rules import DROPPED_BYTES_MAX, DROPPED_MAX, is_record
from kvstore.common.transactions import AnyTxn
from kvstore.pb.tasks_pb2 import Checkpoint, JournalEntry, Task
from kvstore.tasks.workflows.entries import BEGINNINGS, NOTE, Kind
from kvstore.tasks.workflows.rewinds import Rewinds
from kvstore.tasks.workflows.store import Store


def signal_slot(name: str) -> str:
    return f"signal {name}"


@final
class Journal:
    """The entries of a run, sorted into *slots*: one for each operation's key, and one for each signal's name."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.on_entry: Callable[[str], None] = lambda _: None  # called with the slot of each new entry
        self.serial = 0  # tells this run from an earlier one with the same id
        self.offset_ms = 0  # log time minus Unix time
        self._clock_ms = 0.0  # the log time at which `store.clock` was 0, or a little earlier
        self._refresh_lock = asyncio.Lock()

        # The entries
        self.entries: list[JournalEntry] = []
        self.size = 0  # the bytes of the entries
        self.undelivered: dict[str, deque[JournalEntry]] = defaultdict(deque)  # by slot
        # The records that earlier attempts wrote. A replay is expected to call their operations again.
        self.records_to_claim: list[JournalEntry] = []
        self.newly_loaded: list[JournalEntry] = []  # all entries of earlier attempts, until the replay takes them
        self.continued = JournalEntry()  # the newest CONTINUED entry; its number tells the run's generations apart
        self.received_signals = 0

        # The progress of the run. Each of these values is the number of an entry.
        self.last_number = 0  # the newest entry
        self.loaded_until = 0  # the newest entry when this attempt began
        self.acted_until = -1  # earlier attempts have acted on the entries up to this one; -1 if there were none
        self.suspended_at = 0  # the newest entry that the run had seen when it was last suspended
        self.cancel_requests: list[int] = []  # the CANCEL entries
        self.cancelling_at = 0  # the CANCELLING entry, if there is one

        # Indexes
        self.key_by_call: dict[int, str] = {}  # by `JournalEntry.call`
        # By key: the id of the branch (asyncio task) that wrote the record. Forgotten records are left out.
        self.branch_by_key: dict[str, int] = {}
        self.children: dict[str, str] = {}  # by key: the ids of the children that have not finished
        self.first_number_by_key: dict[str, int] = {}  # by key: the number of the operation's first entry that counts
        self._last_number_by_key: dict[str, int] = {}  # by key: the number of the last entry that a worker has written
        self.first_number_by_branch: dict[int, int] = {}  # by branch: the number of its first entry

        # Resuming a failed or cancelled run *forgets* the entries of its failure: they stay, but no longer count.
        self.resumes: list[JournalEntry] = []
        self.rewinds = Rewinds()  # which entries no longer count
        self.retried_keys: set[str] = set()  # the keys of the operations whose failure was forgotten

    @property
    def now_ms(self) -> int:
        """An estimate of the cluster's log time. It is never ahead of the cluster, so no timer fires early."""
        return int(self._clock_ms + 1000 * self.store.clock())

    def _note_time(self, time_ms: int) -> None:
        self._clock_ms = max(self._clock_ms, time_ms - 1000 * self.store.clock())

    def unread_signals(self) -> list[JournalEntry]:
        return [entry for entries in self.undelivered.values() for entry in entries if entry.kind == Kind.SIGNAL]

    async def load(self, loaded: int | None = None) -> None:
        """Read the journal, and delete what the run has left behind when it continued as new.

        loaded: for a dry run, the last entry of the earlier attempts. The default is the journal's last entry.
        """
        self._clock_ms = float("-inf")
        entries = await self._read(after=0)
        self.rewinds.read(entries)

        obsolete: set[int] = set()
        for entry in entries:
            if entry.kind == Kind.CONTINUED:
                self.continued = entry
                obsolete.update(entry.numbers)
        await self._drop([entry for entry in entries if entry.number in obsolete])

        if loaded is None:
            loaded = entries[-1].number if entries else 0
        self.loaded_until = loaded
        for entry in entries:
            if entry.number not in obsolete:
                self._add(entry)

    async def load_more(self, store: Store) -> bool:
        """Go on with this copy in a new attempt. Returns False if the run needs a replay from its start instead."""
        serial = self.serial
        last = self.entries[-1]
        self.store = store
        self._clock_ms = float("-inf")
        entries = await self._read(after=last.number - 1)  # includes the last known entry, for the check below
        if self.serial != serial or not entries:
            return False
        # After a restore of the cluster, the same numbers may stand for other entries.
        overlap, *new_entries = entries
        if overlap.number != last.number or overlap.time_ms != last.time_ms:
            return False
        if any(entry.kind in (Kind.CONTINUED, Kind.FAILED, Kind.RESUME) for entry in new_entries):
            return False

        self.loaded_until = entries[-1].number
        for entry in entries:
            self._add(entry)
        return True

    def timeout_start_ms(self, begun: JournalEntry) -> int:
        """Return the log time from which a timeout counts. Resuming a run restarts its unexpired timeouts."""
        following = self.undelivered[begun.key]
        expiry = following[0].number if following else self.last_number + 1
        resume_times = [resume.time_ms for resume in self.resumes if resume.number < expiry]
        return max([begun.time_ms, *resume_times])

    async def refresh(self, number: int | None = None) -> None:
        """Read the new entries, unless the entry with this number is known by now."""
        async with self._refresh_lock:
            if number is None or number > self.last_number:
                for entry in await self._read(self.last_number):
                    self._add(entry)

    async def write(
        self, entry: JournalEntry, txn: AnyTxn | None = None, tasks: Sequence[Task] = (), *, is_status: bool = False
    ) -> bool:
        """Append an entry. Returns False if a condition of the transaction was false.

        If an earlier request has appended another entry with this key in the meantime, that entry counts instead.
        """
        checkpoint = Checkpoint(entry=entry, after=self._last_number_by_key.get(entry.key, 0), is_status=is_status)
        if entry.kind == JournalEntry.CHILD:
            checkpoint.reads_child_id = True
        checkpoint.received_signals = self.received_signals
        response = await self.store.write(checkpoint, txn, tasks)
        if response.number == self.last_number + 1:  # no other entry has come between, so nothing needs to be read
            entry.number = response.number
            entry.time_ms = response.time_ms
            if response.child_id:
                entry.data = response.child_id.encode()
            self._add(entry)
        elif response.completed:
            await self.refresh(response.number or None)  # 0: the response does not name the entry
        return response.completed

    async def _read(self, after: int) -> list[JournalEntry]:
        """Return the entries after this number. Also updates the clock, and what the pages say about the run."""
        entries: list[JournalEntry] = []
        more = True
        while more:
            page = await self.store.read(entries[-1].number if entries else after)
            entries += page.entries
            more = page.more
            self.serial = page.serial
            self.offset_ms = page.offset_ms
            if page.seen:
                self.acted_until = max(self.acted_until, page.seen)
            self.suspended_at = max(self.suspended_at, page.seen)
            self._note_time(page.now_ms)
        return entries

    async def _drop(self, entries: list[JournalEntry]) -> None:
        """Delete entries from the cluster, in batches that fit into a request."""
        numbers: list[int] = []
        size = 0
        for entry in entries:
            numbers.append(entry.number)
            size += entry.ByteSize()
            is_full = len(numbers) == DROPPED_MAX or size >= DROPPED_BYTES_MAX
            if is_full or entry is entries[-1]:
                await self.store.write(Checkpoint(drop=numbers), txn=None, tasks=())
                numbers = []
                size = 0

    def _add(self, entry: JournalEntry) -> None:
        """Take an entry into this copy, unless it is known. Only an entry that still counts is indexed."""
        if entry.number <= self.last_number:
            return
        key = entry.key
        self.last_number = entry.number
        self.entries.append(entry)
        self.size += entry.ByteSize()
        self._note_time(entry.time_ms)
        if is_record(entry):
            self._last_number_by_key[key] = entry.number
            if entry.number <= self.loaded_until:
                # The entry itself is excluded, because the worker may have crashed right after writing it.
                self.acted_until = max(self.acted_until, entry.number - 1)
            if self.continued.number < entry.number <= self.loaded_until:
                self.newly_loaded.append(entry)

        if key in self.rewinds.discarded_keys or key == NOTE:
            return
        if entry.call:  # only the entries of operations have this hash, and not those from older workers
            self.key_by_call[entry.call] = key
            self.first_number_by_branch.setdefault(entry.branch, entry.number)
        if entry.number in self.rewinds.forgotten:
            self.retried_keys.add(key)
            return
        self._index(entry)

    def _index(self, entry: JournalEntry) -> None:
        """Add an entry to the indexes and to its slot, and notify the run."""
        kind = entry.kind
        key = entry.key
        if entry.call:
            self.branch_by_key[key] = entry.branch
        if kind in BEGINNINGS and key not in self.first_number_by_key:
            self.first_number_by_key[key] = entry.number
            if self.continued.number < entry.number <= self.loaded_until and entry.number not in self.rewinds.aftermath:
                self.records_to_claim.append(entry)

        if kind == Kind.CANCEL:
            self.cancel_requests.append(entry.number)
        elif kind == Kind.CANCELLING:
            self.cancelling_at = entry.number
        elif kind == Kind.RESUME:
            self.resumes.append(entry)
        elif kind == Kind.CHILD:
            self.children[key] = entry.data.decode()
        elif kind == Kind.CHILD_END:
            self.children.pop(key, None)

        slot = signal_slot(entry.name) if kind == Kind.SIGNAL else key
        self.undelivered[slot].append(entry)
        self.on_entry(slot)
