"""What a worker derives from a run's journal as it reads the entries: look-up tables, and the extent of the past.

Entries are numbered from 1, so the number 0 means none. The entries of one *operation*, such as a step, share a key,
and the first of them is the operation's *record*. A *branch* is an asyncio task of the run.

Equal calls get their keys in the order in which they happen, which may vary. So an entry also has `call`, a hash
that is the same in every replay, and by which the call finds its key again.
"""

from typing import final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.journal.entries import BEGINNINGS, Kind


@final
class JournalIndex:
    def __init__(self) -> None:
        # Operations
        self.key_by_call: dict[int, str] = {}  # by the hash that identifies a call in every replay
        self.branch_by_key: dict[str, int] = {}  # the id of the branch that made the call
        self.first_number_by_key: dict[str, int] = {}  # the number of the operation's record
        self.first_number_by_branch: dict[int, int] = {}
        self.children: dict[str, str] = {}  # by key: the task ids of the children that have not finished

        # Cancelling the run
        self.cancel_requests: list[int] = []  # the numbers of the CANCEL entries, with which clients ask for it
        self.cancelling_at = 0  # the number of the CANCELLING entry, with which a worker carries it out

        # Resuming the run after it has failed
        self.resumes: list[JournalEntry] = []  # the RESUME entries
        self.retried_keys: set[str] = set()  # the operations that had failed, and get another try

    def is_new_record(self, entry: JournalEntry) -> bool:
        """Whether the entry begins an operation that has not been added yet."""
        return entry.kind in BEGINNINGS and entry.key not in self.first_number_by_key

    def add(self, entry: JournalEntry) -> None:
        kind = entry.kind
        key = entry.key
        if entry.call:  # 0 if the entry belongs to no operation, or release 0.2 has written it
            self._add_call(entry)
            self.branch_by_key[key] = entry.branch
        if self.is_new_record(entry):
            self.first_number_by_key[key] = entry.number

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

    def add_forgotten(self, entry: JournalEntry) -> None:
        """Add a failure that no longer counts, because the run was resumed. The retried call keeps its key."""
        if entry.call:
            self._add_call(entry)
        self.retried_keys.add(entry.key)

    def _add_call(self, entry: JournalEntry) -> None:
        self.key_by_call[entry.call] = entry.key
        self.first_number_by_branch.setdefault(entry.branch, entry.number)


@final
class Past:
    """How far the earlier attempts of a run have come.

    If a run wrote entries 1 and 2, was suspended, and is woken by a signal in entry 3, then `suspended_at` and
    `acted_until` are 2, and `loaded_until` is 3.
    """

    def __init__(self) -> None:
        self.loaded_until = 0  # the newest entry when this attempt began
        # The newest entry to which the function has reacted. Here 0 means its start, and -1 that it has left no
        # trace.
        self.acted_until = -1
        self.suspended_at = 0  # the newest entry that the run had seen when it was last suspended

        # The journal fills both lists at the start of an attempt. The replay compares its own progress with the
        # entries in the first, and is expected to repeat the call of each record in the second.
        self.newly_loaded: list[JournalEntry] = []
        self.records_to_claim: list[JournalEntry] = []

    def clear_loaded(self) -> None:
        """Empty both lists, once the replay has read them."""
        self.records_to_claim.clear()
        self.newly_loaded.clear()

    def note_suspension(self, last_seen: int) -> None:
        self.acted_until = max(self.acted_until, last_seen)
        self.suspended_at = max(self.suspended_at, last_seen)

    def note_write(self, entry: JournalEntry) -> None:
        """If an earlier attempt wrote this entry, conclude that it had reacted to the entries before it."""
        if entry.number <= self.loaded_until:
            # The entry itself is excluded, because the worker may have crashed right after writing it.
            self.acted_until = max(self.acted_until, entry.number - 1)
