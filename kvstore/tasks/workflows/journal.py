"""A worker's copy of a run's journal. A run acts only on what it finds here, whether it is replaying or not."""

import asyncio
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import Final, final

from kvstore.common.task_rules import DROPPED_BYTES_MAX, DROPPED_MAX, is_record
from kvstore.common.transactions import AnyTxn
from kvstore.pb.tasks_pb2 import CANCELLED, Checkpoint, JournalEntry, Task
from kvstore.tasks.workflows.store import Store

Kind: Final = JournalEntry  # holds the constants of JournalEntry.Kind

# The kinds of entries with which an operation begins. Those of the first group stand for an effect.
EFFECTS: Final = (Kind.STEP, Kind.RETRY, Kind.CHILD)
BEGINNINGS: Final = (*EFFECTS, Kind.VALUE, Kind.PATCH, Kind.SLEEP, Kind.WAIT)

NOTE: Final = "note"  # the key of the VALUE entries that belong to no operation
# In an operation's entry, `numbers` is a *stamp*: one of these, and then what that mode needs for later replays.
STRICT_STAMP: Final = 1
LENIENT_STAMP: Final = 2


def stamp_of(entry: JournalEntry, mode: int) -> Sequence[int]:
    numbers = entry.numbers
    return numbers[1:] if numbers and entry.kind <= Kind.CHILD and numbers[0] == mode else ()


def signal_slot(name: str) -> str:
    return f"signal {name}"


@final
class Journal:
    """The entries of a run, sorted into *slots*: one for each operation's key, and one for each signal's name."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.on_entry: Callable[[str], None] = lambda _: None  # called with the slot of each new entry
        self.entries: list[JournalEntry] = []
        self.size = 0  # the bytes of the entries
        self.undelivered: dict[str, deque[JournalEntry]] = defaultdict(deque)  # by slot
        self.seen = 0  # the number of the newest entry
        self.loaded = 0  # the number of the newest entry when this attempt began
        self.replayed = -1  # earlier attempts have acted on the entries up to this one
        self.suspended_at = 0  # the `seen` of the run's last suspension
        self.rewound = 0  # the newest RESUME entry that has made the run forget something
        # What followed a failure, with the entry at which that began. It counts, but a resumed run need not come to it.
        self.abandoned: dict[int, int] = {}
        self.forgotten: set[int] = set()  # failures and cancellations that no longer count, after a RESUME entry
        self.serial = 0
        self.offset_ms = 0
        self.continued = JournalEntry()  # the newest CONTINUED entry; its number tells the run's generations apart
        self.cancel_requests: list[int] = []  # the numbers of the CANCEL entries
        self.cancelling = 0  # the number of the CANCELLING entry, if there is one
        self.children: dict[str, str] = {}  # by key: the ids of the children that have not finished
        self.resumed: set[str] = set()  # the keys of operations whose failure was forgotten when the run was resumed
        self.discarded: set[str] = set()  # the keys of operations that a rerun from a step has replaced
        self.keys: dict[int, str] = {}  # by `JournalEntry.call`
        self.owners: dict[str, int] = {}  # by key: the branch that has made the record, unless that was forgotten
        self.branches: dict[int, int] = {}  # by branch: the number of its first entry
        self.resumes: list[JournalEntry] = []
        self.received_signals = 0
        self.first: dict[str, int] = {}  # by key: the number of the operation's first entry that counts
        self.expected: list[JournalEntry] = []  # the first entries of earlier attempts that a replay should come to
        self.unseen_records: list[JournalEntry] = []  # all entries of earlier attempts, until the replay takes them
        self._last: dict[str, int] = {}  # by key: the number of the last entry that a worker has written
        self._clock_ms = 0.0  # the log time at which `store.clock` was 0, or a little earlier
        self._reading = asyncio.Lock()

    @property
    def now_ms(self) -> int:
        """The cluster's log time. It is never ahead, so the worker's own clock cannot make a timer fire early."""
        return int(self._clock_ms + 1000 * self.store.clock())

    def _note_time(self, time_ms: int) -> None:
        self._clock_ms = max(self._clock_ms, time_ms - 1000 * self.store.clock())

    def unread_signals(self) -> list[JournalEntry]:
        return [one for entries in self.undelivered.values() for one in entries if one.kind == Kind.SIGNAL]

    async def load(self, loaded: int | None = None) -> None:
        """Read the journal, and delete what the run has left behind when it continued as new.

        loaded: take the entries after this one for those of the current attempt.
        """
        self._clock_ms = float("-inf")
        entries = await self._read(0)
        obsolete: set[int] = set()  # what the run has left behind when it continued as new
        failure: JournalEntry | None = None
        for at, entry in enumerate(entries):
            if entry.kind == Kind.CONTINUED:
                self.continued = entry
                obsolete.update(entry.numbers)
            elif entry.kind == Kind.RESUME:
                if failure is not None or entry.numbers:
                    self.rewound = entry.number
                if failure is not None:
                    since = _since_failure(entries[:at], failure)
                    self.abandoned.update({one.number: since[0].number for one in since})
                    self.forgotten.update(failure.numbers, [one.number for one in since if one.state == CANCELLED])
                if entry.numbers:
                    self.forgotten.update(self._discard(entries[:at], entry.numbers[0]))
            if is_record(entry) or entry.kind == Kind.RESUME:
                failure = entry if entry.kind == Kind.FAILED else None
        await self._drop([entry for entry in entries if entry.number in obsolete])
        self.loaded = entries[-1].number if entries and loaded is None else loaded or 0
        for entry in entries:
            if entry.number not in obsolete:
                self._add(entry)

    async def load_more(self, store: Store) -> bool:
        """Go on with this copy in a new attempt. Returns False if the run needs a replay from its start instead."""
        serial = self.serial
        last = self.entries[-1]
        self.store = store
        self._clock_ms = float("-inf")
        entries = await self._read(last.number - 1)
        # After a restore of the cluster, the same numbers may stand for other entries.
        if (
            self.serial != serial
            or not entries
            or (entries[0].number, entries[0].time_ms) != (last.number, last.time_ms)
        ):
            return False
        if any(one.kind in (Kind.CONTINUED, Kind.FAILED, Kind.RESUME) for one in entries[1:]):
            return False
        self.loaded = entries[-1].number
        for entry in entries:
            self._add(entry)
        return True

    def _discard(self, entries: list[JournalEntry], number: int) -> list[int]:
        """Discard the operations that began with this entry or later. Returns the cancellations to forget."""
        first = {one.key: one for one in reversed(entries) if one.kind in BEGINNINGS}
        chosen = next((one for one in first.values() if one.number == number), JournalEntry())
        for key, one in first.items():
            # A step has its entry when it ends. Both times are rounded.
            began_before = one.time_ms - one.took_ms + 2 < chosen.time_ms - chosen.took_ms
            if one.number >= number and not (began_before and one.branch != chosen.branch):
                self.discarded.add(key)
        kept = max([one.number for one in entries if one.kind == Kind.CANCELLING and one.number < number], default=0)
        return [one.number for one in entries if one.number > kept and one.kind in (Kind.CANCEL, Kind.CANCELLING)]

    def timeout_start_ms(self, begun: JournalEntry) -> int:
        """A timeout that has not expired begins again when the run is resumed."""
        expiry = next((one.number for one in self.undelivered[begun.key]), self.seen + 1)
        return max([begun.time_ms, *[one.time_ms for one in self.resumes if one.number < expiry]])

    async def refresh(self, wanted: int | None = None) -> None:
        """Read the new entries, unless the entry with the number `wanted` is known by now."""
        async with self._reading:
            if wanted is None or wanted > self.seen:
                for entry in await self._read(self.seen):
                    self._add(entry)

    async def write(
        self, entry: JournalEntry, txn: AnyTxn | None = None, tasks: Sequence[Task] = (), *, is_status: bool = False
    ) -> bool:
        """Append an entry. Returns False if a condition of the transaction was false.

        If an earlier request has appended another entry with this key in the meantime, that entry counts instead.
        """
        checkpoint = Checkpoint(entry=entry, after=self._last.get(entry.key, 0), is_status=is_status)
        if entry.kind == JournalEntry.CHILD:
            checkpoint.reads_child_id = True
        checkpoint.received_signals = self.received_signals
        response = await self.store.write(checkpoint, txn, tasks)
        if response.number == self.seen + 1:
            entry.number, entry.time_ms = response.number, response.time_ms
            if response.child_id:
                entry.data = response.child_id.encode()
            self._add(entry)
        elif response.completed:
            await self.refresh(response.number or None)
        return response.completed

    async def _read(self, after: int) -> list[JournalEntry]:
        entries: list[JournalEntry] = []
        more = True
        while more:
            page = await self.store.read(entries[-1].number if entries else after)
            entries += page.entries
            more, self.serial, self.offset_ms = page.more, page.serial, page.offset_ms
            self.replayed = max(self.replayed, page.seen or -1)
            self.suspended_at = max(self.suspended_at, page.seen)
            self._note_time(page.now_ms)
        return entries

    async def _drop(self, entries: list[JournalEntry]) -> None:
        numbers: list[int] = []
        size = 0
        for entry in entries:
            numbers.append(entry.number)
            size += entry.ByteSize()
            if len(numbers) == DROPPED_MAX or size >= DROPPED_BYTES_MAX or entry is entries[-1]:
                await self.store.write(Checkpoint(drop=numbers), None, ())
                numbers = []
                size = 0

    def _add(self, entry: JournalEntry) -> None:
        if entry.number <= self.seen:
            return
        key = entry.key
        self.seen = entry.number
        self.entries.append(entry)
        self.size += entry.ByteSize()
        self._note_time(entry.time_ms)
        if is_record(entry):
            self._last[key] = entry.number
            if entry.number <= self.loaded:
                self.replayed = max(self.replayed, entry.number - 1)
            if self.continued.number < entry.number <= self.loaded:
                self.unseen_records.append(entry)
        if key in self.discarded or key == NOTE:
            return
        if entry.call:
            self.keys[entry.call] = key
            self.branches.setdefault(entry.branch, entry.number)
        if entry.number in self.forgotten:
            self.resumed.add(key)
            return
        self._index(entry)

    def _index(self, entry: JournalEntry) -> None:
        kind = entry.kind
        key = entry.key
        if entry.call:
            self.owners[key] = entry.branch
        if kind in BEGINNINGS and key not in self.first:
            self.first[key] = entry.number
            if self.continued.number < entry.number <= self.loaded and entry.number not in self.abandoned:
                self.expected.append(entry)
        if kind == Kind.CANCEL:
            self.cancel_requests.append(entry.number)
        elif kind == Kind.CANCELLING:
            self.cancelling = entry.number
        elif kind == Kind.RESUME:
            self.resumes.append(entry)
        elif kind == Kind.CHILD:
            self.children[key] = entry.data.decode()
        elif kind == Kind.CHILD_END:
            self.children.pop(key, None)
        slot = signal_slot(entry.name) if kind == Kind.SIGNAL else key
        self.undelivered[slot].append(entry)
        self.on_entry(slot)


def _since_failure(entries: list[JournalEntry], failure: JournalEntry) -> list[JournalEntry]:
    """Return the entries from the one that has failed the run, or from the first step of its compensation."""
    causes = set(failure.numbers)
    starts = [
        one.number for one in entries if one.number in causes and one.kind not in (Kind.RETRY, Kind.WAIT, Kind.SLEEP)
    ]
    start = min(*starts, failure.number, failure.compensated_from or failure.number)
    return entries[bisect_left(entries, start, key=lambda one: one.number) :]
