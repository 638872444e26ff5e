"""A worker's copy of a run's journal. A run acts only on what it finds here, whether it is replaying or not.

Entries are numbered from 1. A worker writes those of *operations*, such as steps, and the entries of one operation
share a key. The cluster writes the *events*, such as signals. *Log time* is the cluster's clock, which never goes back.

`continue_as_new` restarts the run's function with a CONTINUED entry, which lists the older entries to delete.

An entry is *delivered* when the waiting operation receives it. A client may *resume* a failed run, which retries
what has failed, or *rerun* it from a step. Neither deletes entries, but some no longer count.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import final

from kvstore.common.transactions import AnyTxn
from kvstore.pb.tasks_pb2 import Checkpoint, JournalEntry, Task, TaskJournalResponse
from kvstore.tasks.workflows.journal.entries import NOTE, Kind, is_event
from kvstore.tasks.workflows.journal.index import JournalIndex, Past
from kvstore.tasks.workflows.journal.rewinds import Rewinds
from kvstore.tasks.workflows.store import Store


def signal_slot(name: str) -> str:
    return f"signal {name}"


class _LogClock:
    """Estimates the log time from a local clock. It is not ahead of the cluster while both keep the same pace."""

    def __init__(self, local_seconds: Callable[[], float]) -> None:
        self._local_seconds = local_seconds
        self._lead_ms = float("-inf")  # the largest observed lead of log time over the local clock
        self._newest_ms = 0

    def observe(self, log_time_ms: int) -> None:
        self._lead_ms = max(self._lead_ms, log_time_ms - 1000 * self._local_seconds())
        self._newest_ms = max(self._newest_ms, log_time_ms)

    def reset(self) -> None:
        """Go back to the newest observed time, which the cluster has certainly reached."""
        self._lead_ms = self._newest_ms - 1000 * self._local_seconds()

    def now_ms(self) -> int:
        return int(self._lead_ms + 1000 * self._local_seconds())


@final
class Journal:
    """The entries of a run, sorted into *slots*: one for each operation's key, and one for each signal's name."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.on_entry: Callable[[str], None] = lambda _: None  # called with the slot of each new entry
        self.serial = 0  # tells this run from an earlier one with the same id
        self.offset_ms = 0  # log time minus Unix time
        self.has_untried_workers = False  # another worker would get the run if this one refused it
        self.has_other_workers = False  # the same, but those that have refused it count too
        self.clock = _LogClock(store.clock)
        self._refresh_lock = asyncio.Lock()

        self.entries: list[JournalEntry] = []
        self.size = 0  # the bytes of the entries
        self.last_number = 0
        self._last_number_by_key: dict[str, int] = {}  # without events
        self.continued = JournalEntry()  # the newest CONTINUED entry, or an empty entry with the number 0

        self.undelivered: dict[str, deque[JournalEntry]] = defaultdict(deque)  # by slot
        self.received_signals = 0
        self.unfit_signals = 0  # those of them that this code could not decode
        self.known_unfit_signals = 0  # their number when the run was last suspended
        self.index = JournalIndex()
        self.past = Past()  # how far earlier attempts have come
        self.rewinds = Rewinds()  # the entries that no longer count, because the run was resumed or rerun

    def unread_signals(self) -> list[JournalEntry]:
        return [entry for entries in self.undelivered.values() for entry in entries if entry.kind == Kind.SIGNAL]

    def timeout_start_ms(self, start_entry: JournalEntry) -> int:
        """Return the log time from which a timeout counts. Resuming a run restarts its unexpired timeouts."""
        resumes = self.index.resumes
        expiry_entries = self.undelivered[start_entry.key]  # only its expiry can follow the start of a timeout
        if expiry_entries:
            resumes = [resume for resume in resumes if resume.number < expiry_entries[0].number]
        return max(entry.time_ms for entry in (start_entry, *resumes))

    # Reading and writing

    async def load(self) -> None:
        """Read the journal, and delete what the run has left behind when it continued as new."""
        entries = await self._read(after=0)
        self.rewinds.read(entries)

        obsolete: set[int] = set()
        for entry in entries:
            if entry.kind == Kind.CONTINUED:
                self.continued = entry
                obsolete.update(entry.numbers)  # in this kind of entry, `numbers` lists the entries to delete
        await self.store.drop([entry for entry in entries if entry.number in obsolete])

        self.past.loaded_until = entries[-1].number if entries else 0
        for entry in entries:
            if entry.number not in obsolete:
                self._add(entry)

    async def load_more(self, store: Store) -> bool:
        """Go on with this copy in a new attempt. Returns False if the run needs a replay from its start instead."""
        previous_serial = self.serial  # `_read` updates it
        last = self.entries[-1]
        self.store = store
        self.clock = _LogClock(store.clock)
        entries = await self._read(after=last.number - 1)  # includes the last known entry, for the check below
        if self.serial != previous_serial or not _is_plain_continuation(entries, last):
            return False

        self.past.loaded_until = entries[-1].number
        for entry in entries:
            self._add(entry)
        return True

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

        This is idempotent: if the operation has got another entry in the meantime, the cluster keeps that one instead.

        is_status: the entry's data also becomes the status that clients see for the run.
        """
        previous_number = self._last_number_by_key.get(entry.key, 0)
        checkpoint = Checkpoint(entry=entry, after=previous_number, is_status=is_status)
        checkpoint.received_signals = self.received_signals
        if entry.kind == Kind.CHILD:
            checkpoint.reads_child_id = True  # allows the cluster to change an id that is taken in another queue

        response = await self.store.write(checkpoint, txn, tasks)
        if response.number == self.last_number + 1:  # no other entry has come between, so nothing needs to be read
            entry.number = response.number
            entry.time_ms = response.time_ms
            if response.child_id:  # the child has got another id, and this copy must match the stored entry
                entry.data = response.child_id.encode()
            self._add(entry)
        elif response.completed:  # the cluster has entries that this copy lacks
            await self.refresh(response.number or None)  # 0: the response does not name the entry
        return response.completed

    async def _read(self, after: int) -> list[JournalEntry]:
        """Return the entries after this number."""
        entries: list[JournalEntry] = []
        more = True
        while more:
            page = await self.store.read(entries[-1].number if entries else after)
            entries += page.entries
            more = page.more
            self._note_page(page)
        return entries

    def _note_page(self, page: TaskJournalResponse) -> None:
        self.serial = page.serial
        self.offset_ms = page.offset_ms
        self.has_untried_workers = page.has_untried_workers and not self.store.is_dry
        self.has_other_workers = page.has_other_workers and not self.store.is_dry
        self.known_unfit_signals = page.unfit_signals
        if page.seen:  # the newest entry that the run had seen when it was suspended
            self.past.note_suspension(page.seen)
        self.clock.observe(page.now_ms)

    # Sorting the entries

    def _add(self, entry: JournalEntry) -> None:
        """Take an entry into this copy, unless it is known. Only an entry that still counts is delivered."""
        if entry.number <= self.last_number:
            return
        self._append_and_count(entry)

        has_no_operation = entry.key == NOTE
        is_replaced_by_rerun = entry.key in self.rewinds.discarded_keys
        if has_no_operation or is_replaced_by_rerun:
            return
        if entry.number in self.rewinds.forgotten:  # a failure after which the run was resumed
            self.index.add_forgotten(entry)
            return

        if self._must_be_called_again(entry):
            self.past.records_to_claim.append(entry)
        self.index.add(entry)
        slot = signal_slot(entry.name) if entry.kind == Kind.SIGNAL else entry.key
        self.undelivered[slot].append(entry)
        self.on_entry(slot)

    def _append_and_count(self, entry: JournalEntry) -> None:
        self.last_number = entry.number
        self.entries.append(entry)
        self.size += entry.ByteSize()
        if entry.wait_ms and entry.number > self.past.loaded_until:
            # A timer begins. Log time may have fallen behind the estimate, as in an outage, which must not shorten it.
            self.clock.reset()
        self.clock.observe(entry.time_ms)
        if not is_event(entry):
            self._last_number_by_key[entry.key] = entry.number
            self.past.note_write(entry)
            if self._is_replayed(entry):
                self.past.newly_loaded.append(entry)

    def _is_replayed(self, entry: JournalEntry) -> bool:
        """Whether the entry is from an earlier attempt, since the run last continued as new."""
        return self.continued.number < entry.number <= self.past.loaded_until

    def _must_be_called_again(self, entry: JournalEntry) -> bool:
        """Whether the entry begins an operation that the replay is expected to call."""
        if entry.number in self.rewinds.failure_start_by_entry:
            return False  # it followed from a failure, which a resumed run does not repeat
        return self._is_replayed(entry) and self.index.is_new_record(entry)


def _is_plain_continuation(entries: list[JournalEntry], last_known: JournalEntry) -> bool:
    """Whether the entries begin with the last known one, and the run has not ended or restarted since."""
    if not entries:
        return False
    overlap, *new_entries = entries
    if overlap.number != last_known.number or overlap.time_ms != last_known.time_ms:
        return False  # the cluster was restored, so the same numbers may stand for other entries
    return not any(entry.kind in (Kind.CONTINUED, Kind.FAILED, Kind.RESUME) for entry in new_entries)
