"""The journals of workflow runs. A run is a task, and its journal is the list of what has happened to it.

    k ID                  -> JournalHead
    j SERIAL ENTRY_NUMBER -> JournalEntry
    m SERIAL KEY          -> ENTRY_NUMBER      the last entry that a worker has written with this key

Entries are stored under the run's serial number. So a new run may reuse the id of a deleted run while a timer is still
deleting the old run's entries.

The head counts three sorts of entries. *Records* are written by the run's worker, *signals* are sent by clients, and
*notices* are added by the cluster, such as the outcome of a child. `record_bytes` includes the notices. Entries are
numbered from 1, and `head.last` is the newest number.

Entries are deleted in two ways. A live run can `drop` those that it no longer needs. When a run is deleted, `close`
removes its head, and a timer then calls `delete_some` until no entry is left. To bound the work of one call, both ways
and all reads take at most one *page*: DROPPED_MAX entries, and for a deletion about DROPPED_BYTES_MAX.
"""

from collections.abc import Iterable
from struct import Struct
from typing import Final, final

from kvstore.common.queues.task_rules import DROPPED_BYTES_MAX, DROPPED_MAX, holds_key, is_record
from kvstore.errors import Code, KvError
from kvstore.pb.tasks_pb2 import JournalEntry, JournalHead, Task
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.rows import PIECE_BYTES, TaskRows
from kvstore.queues.state.tasks.timer_rows import MILLISECOND, STEP_BYTES
from kvstore.store.state.mvcc.schema import pack_u64, unpack_u64

# Signals have limits of their own, so that senders cannot take the room that a run needs to receive them.
RECORDS_MAX: Final = 20_000
RECORD_BYTES_MAX: Final = 32 << 20
SIGNALS_MAX: Final = 10_000
SIGNAL_BYTES_MAX: Final = 32 << 20

NOT_A_RUN: Final = KvError(
    Code.FAILED_PRECONDITION, "kvstore: the task is not a workflow run: it was not submitted as one"
)

HEADS: Final = b"k"  # row prefixes
ENTRIES: Final = b"j"
_LAST: Final = b"m"
ENTRY_BYTES: Final = 100  # the size of an entry's rows, apart from the entry itself
_SCAN_COST_IN_ENTRIES: Final = 32  # a scan in apply costs as much as deleting this many entries
_CONTINUED_KEY: Final = "continued"  # the key that workers give to the entry by which a run continues as new

_ENTRY: Final = Struct(">cQQ")  # an entry's row key: ENTRIES, the serial and the number


def read_head(rows: TaskRows, id_: str) -> JournalHead | None:
    """Return the head of a run's journal, or None if there is no such workflow run."""
    encoded = rows.get(HEADS + id_.encode())
    return None if encoded is None else JournalHead.FromString(encoded)


def successor_id(id_: str) -> str:
    """Return the id of the journal of a run's successor (transitions/successors.py). No task can have that id."""
    return id_ + "\0"


def may_have_successor(task: Task) -> bool:
    return task.is_workflow or holds_key(task)


def has_successor(rows: TaskRows, id_: str) -> bool:
    return read_head(rows, successor_id(id_)) is not None


def read_run_status(rows: TaskRows, head: JournalHead) -> bytes:
    """Return the status that a run has last published, or b"" if it never has."""
    entry_number = head.status
    if not entry_number:
        return b""
    return read_data(rows, head.serial, entry_number)


def read_continued_payload(rows: TaskRows, id_: str) -> bytes:
    """Return the arguments with which a run has last continued as new, or b"" if it never has."""
    head = read_head(rows, id_)
    if head is None:
        return b""
    number = rows.get(_last_row(head.serial, _CONTINUED_KEY))
    if number is None:
        return b""
    return read_data(rows, head.serial, unpack_u64(number))


def read_data(rows: TaskRows, serial: int, number: int) -> bytes:
    encoded = rows.get_large(_ENTRY.pack(ENTRIES, serial, number))
    return b"" if encoded is None else JournalEntry.FromString(encoded).data


def read_entries(rows: TaskRows, serial: int, after: int, bytes_max: int) -> list[JournalEntry]:
    """Return the next entries of a journal: at most DROPPED_MAX, and about `bytes_max`."""
    entries: list[JournalEntry] = []
    low = _ENTRY.pack(ENTRIES, serial, after) + b"\0"
    for row, piece in rows.scan(low, ENTRIES + pack_u64(serial + 1), DROPPED_MAX):
        # A scan returns only the first piece of a large value.
        encoded = piece if len(piece) < PIECE_BYTES else rows.peek_large(row)
        entries.append(JournalEntry.FromString(encoded))
        bytes_max -= len(encoded)
        if bytes_max <= 0:
            break
    return entries


@final
class Journals:
    def __init__(self, rows: TaskRows, ledger: Ledger) -> None:
        self._rows = rows
        self._ledger = ledger

    def head(self, id_: str) -> JournalHead | None:
        return read_head(self._rows, id_)

    def open(self, id_: str, queue: str) -> None:
        """Create an empty journal. `queue` is the queue in whose usage it counts, if any."""
        self.write(id_, JournalHead(serial=self._ledger.next_number(), queue=queue))

    def add_to_usage(self, id_: str, queue: str) -> None:
        """Add an existing journal to the usage of a queue."""
        if (head := self.head(id_)) is not None:
            head.queue = queue
            self._ledger.usage.add(queue, journal_bytes(head))
            self.write(id_, head)

    def close(self, id_: str) -> int:
        """Delete a run's head. Returns the serial number for `delete_some`, or 0 if the journal has no entries."""
        head = self.head(id_)
        self._rows.put(HEADS + id_.encode(), None)
        if head is None:
            return 0
        if head.queue:
            self._ledger.usage.add(head.queue, -journal_bytes(head))
        return head.serial if head.last else 0

    def move(self, old_id: str, new_id: str, head: JournalHead) -> None:
        """Store a journal under another id, in place of an empty journal."""
        self._rows.put(HEADS + old_id.encode(), None)
        self.write(new_id, head)

    def last_with_key(self, head: JournalHead, key: str) -> int:
        """Return the number of the last entry that a worker has written with this key, or 0."""
        encoded = self._rows.get(_last_row(head.serial, key))
        return 0 if encoded is None else unpack_u64(encoded)

    def append(self, id_: str, head: JournalHead, entry: JournalEntry, now: int) -> None:
        """Give the entry its number and its time, and store it."""
        number = head.last + 1
        head.last = number
        entry.number = number
        entry.time_ms = now // MILLISECOND
        self._rows.put_large(_ENTRY.pack(ENTRIES, head.serial, entry.number), entry.SerializeToString())
        if is_record(entry):
            self._rows.put(_last_row(head.serial, entry.key), pack_u64(entry.number))
        self._ledger.totals.bytes += entry.ByteSize() + ENTRY_BYTES
        self._count(head, entry, sign=1)
        self.write(id_, head)

    def drop(self, id_: str, head: JournalHead, numbers: Iterable[int]) -> None:
        """Delete entries, until DROPPED_BYTES_MAX are reached."""
        size = 0
        for number in numbers:
            encoded = self._rows.get_large(_ENTRY.pack(ENTRIES, head.serial, number))
            if encoded is not None:
                entry = JournalEntry.FromString(encoded)
                self._delete_entry(head.serial, entry)
                self._count(head, entry, sign=-1)
                size += len(encoded)
                if size >= DROPPED_BYTES_MAX:
                    break
        self.write(id_, head)

    def delete_some(self, serial: int) -> bool:
        """Delete the first entries of a closed journal. Returns True if there may be more."""
        entries = read_entries(self._rows, serial, after=0, bytes_max=DROPPED_BYTES_MAX)
        size = 0
        for entry in entries:
            size += entry.ByteSize()
            self._delete_entry(serial, entry)

        # The work of timers is limited, and measured in bytes. Each deletion has a fixed cost besides its size.
        fixed_cost = STEP_BYTES * (len(entries) + _SCAN_COST_IN_ENTRIES)
        self._rows.charge_work(size + fixed_cost)
        return len(entries) == DROPPED_MAX or size >= DROPPED_BYTES_MAX

    def _delete_entry(self, serial: int, entry: JournalEntry) -> None:
        size = self._rows.delete_large(_ENTRY.pack(ENTRIES, serial, entry.number), entry.ByteSize())
        self._ledger.totals.bytes -= size + ENTRY_BYTES
        if is_record(entry) and self._rows.get(_last_row(serial, entry.key)) == pack_u64(entry.number):
            self._rows.put(_last_row(serial, entry.key), None)

    def _count(self, head: JournalHead, entry: JournalEntry, sign: int) -> None:
        """Add an entry to the head's counters and to the queue's usage, or with a `sign` of -1 subtract it."""
        size = sign * entry.ByteSize()
        overhead = sign * ENTRY_BYTES
        if entry.kind == JournalEntry.SIGNAL:
            head.signals += sign
            head.signal_bytes += size
        elif is_record(entry):
            head.records += sign
            head.record_bytes += size
        else:
            head.record_bytes += size
            # Notices are counted only while the journal is part of a queue's usage. An upgraded journal may have
            # older notices that were never counted, and deleting those must not make the count negative.
            if head.queue and head.notices + sign >= 0:
                head.notices += sign
            else:
                overhead = 0  # the usage includes it only for counted entries
        if queue := head.queue:
            self._ledger.usage.add(queue, size + overhead)

    def write(self, id_: str, head: JournalHead) -> None:
        self._rows.put_large(HEADS + id_.encode(), head.SerializeToString())  # unlike `put`, this caches the row


def journal_bytes(head: JournalHead) -> int:
    return head.record_bytes + head.signal_bytes + ENTRY_BYTES * (head.records + head.signals + head.notices)


def _last_row(serial: int, key: str) -> bytes:
    return _LAST + pack_u64(serial) + key.encode()
