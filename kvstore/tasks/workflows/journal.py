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

# The kinds of entries that show how far the function has come.
PROGRESS: Final = (Kind.STEP, Kind.RETRY, Kind.VALUE, Kind.SLEEP, Kind.WAIT, Kind.CHILD)


def signal_slot(name: str) -> str:
    return f"signal {name}"


@final
class Journal:
    """The entries of a run, sorted into *slots*: one for each operation's key, and one for each signal's name."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.on_entry: Callable[[str], None] = lambda _: None  # called with the slot of each new entry
        self.entries: list[JournalEntry] = []
        self.unclaimed: dict[str, deque[JournalEntry]] = defaultdict(deque)  # by slot: what no operation has received
        self.seen = 0  # the number of the newest entry
        self.serial = 0
        self.offset_ms = 0
        self.continued = JournalEntry()  # the newest CONTINUED entry; its number tells the run's generations apart
        self.cancel_requests: list[int] = []  # the numbers of the CANCEL entries
        self.cancelling = 0  # the number of the CANCELLING entry, if there is one
        self.children: dict[str, str] = {}  # by key: the ids of the children that have not finished
        self.resumed: set[str] = set()  # the keys of operations whose failure was forgotten when the run was resumed
        self.backlog: dict[str, int] = {}  # by key: the first entry of each operation that the replay has not come to
        self._last: dict[str, int] = {}  # by key: the number of the last entry that a worker has written
        self._clock_ms = 0.0  # the log time at which `store.clock` was 0, or a little earlier
        self._reading = asyncio.Lock()

    @property
    def now_ms(self) -> int:
        """The cluster's log time. It is never ahead, so the worker's own clock cannot make a timer fire early."""
        return int(self._clock_ms + 1000 * self.store.clock())

    def _note_time(self, time_ms: int) -> None:
        self._clock_ms = max(self._clock_ms, time_ms - 1000 * self.store.clock())

    async def load(self) -> None:
        """Read the journal, and delete what the run has left behind when it continued as new."""
        self._clock_ms = float("-inf")
        entries = await self._read()
        obsolete: set[int] = set()
        forgotten: set[int] = set()
        abandoned: set[int] = set()  # what followed a failure; the resumed run does not come to its compensation
        failure: Sequence[int] = ()
        for at, entry in enumerate(entries):
            if entry.kind == Kind.CONTINUED:
                self.continued = entry
                obsolete.update(entry.numbers)
            elif entry.kind == Kind.RESUME and failure:
                since = entries[bisect_left(entries, failure[0], key=lambda one: one.number) : at]
                abandoned.update([one.number for one in since])
                forgotten.update(failure, [one.number for one in since if one.state == CANCELLED])
            if is_record(entry) or entry.kind == Kind.RESUME:
                failure = entry.numbers if entry.kind == Kind.FAILED else ()
        await self._drop([entry for entry in entries if entry.number in obsolete])
        for entry in entries:
            if entry.number not in obsolete:
                self._add(entry, is_forgotten=entry.number in forgotten)
                if entry.kind in PROGRESS and entry.number not in abandoned and not self.cancelling:
                    self.backlog.setdefault(entry.key, entry.number)

    async def refresh(self, wanted: int | None = None) -> None:
        """Read the new entries, unless the entry with the number `wanted` is known by now."""
        async with self._reading:
            if wanted is None or wanted > self.seen:
                for entry in await self._read():
                    self._add(entry)

    async def write(self, entry: JournalEntry, txn: AnyTxn | None = None, tasks: Sequence[Task] = ()) -> bool:
        """Append an entry. Returns False if a condition of the transaction was false.

        If an earlier request has appended another entry with this key in the meantime, that entry counts instead.
        """
        response = await self.store.write(Checkpoint(entry=entry, after=self._last.get(entry.key, 0)), txn, tasks)
        if response.number == self.seen + 1:
            entry.number, entry.time_ms = response.number, response.time_ms
            self._add(entry)
        elif response.completed:
            await self.refresh(response.number or None)
        return response.completed

    async def _read(self) -> list[JournalEntry]:
        entries: list[JournalEntry] = []
        more = True
        while more:
            page = await self.store.read(entries[-1].number if entries else self.seen)
            entries += page.entries
            more, self.serial, self.offset_ms = page.more, page.serial, page.offset_ms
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
                numbers, size = [], 0

    def _add(self, entry: JournalEntry, *, is_forgotten: bool = False) -> None:
        if entry.number <= self.seen:
            return
        kind, key, self.seen = entry.kind, entry.key, entry.number
        self.entries.append(entry)
        self._note_time(entry.time_ms)
        if is_record(entry):
            self._last[key] = entry.number
        if is_forgotten:
            self.resumed.add(key)
            return
        if kind == Kind.CANCEL:
            self.cancel_requests.append(entry.number)
        elif kind == Kind.CANCELLING:
            self.cancelling = entry.number
        elif kind == Kind.CHILD:
            self.children[key] = entry.data.decode()
        elif kind == Kind.CHILD_END:
            self.children.pop(key, None)
        slot = signal_slot(entry.name) if kind == Kind.SIGNAL else key
        self.unclaimed[slot].append(entry)
        self.on_entry(slot)
