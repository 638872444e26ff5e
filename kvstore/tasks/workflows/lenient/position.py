"""How far the replay of a workflow run has come in its journal. All integers are entry numbers, and 0 means none.

A call's *record* is its first entry. `cursor` follows the delivered entries, and `last_record` follows the calls:

    delivered entry                   cursor    last_record
    1  STEP reserve                   1         1
    4  STEP audit, backdated to 2     1         1
    2  SLEEP, a sleep begins          2         2
    3  TIMEOUT, that sleep ends       3         2

Here new code has added `audit` to the run's past. Its entry is at the end of the journal, but is *backdated*: it is
delivered just before entry 2, and does not move the position.

Entries are delivered by *rank*. That is their number, or 1.5 for an entry that is backdated to 2. Steps and children
are *effects*.
"""

from typing import final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.lenient.operations import LenientOperation
from kvstore.tasks.workflows.lenient.records import backdating_of


@final
class Position:
    def __init__(self, start: int) -> None:
        self.cursor = start  # the newest entry that was delivered in its turn; new calls are backdated to here
        self.last_record = 0  # the records above this number still lie ahead of the replay
        # The cursor when all of the run's tasks were last blocked, and so had made all their calls; at first -1.
        self.blocked_at = -1
        self._last_backdated_to = 0  # 2 in the example, from `audit` on
        self._last_backdated_effect = 0  # see `last_call`
        self._early_event: JournalEntry | None = None  # see `expect_early`

    @property
    def last_call(self) -> int:
        """The entry after which to look for a record that the next new call might replace.

        This is `last_record`, unless a backdated effect had no recorded effect after it. In the example only a sleep
        follows `audit`, so this is 4 from then on.
        """
        return max(self.last_record, self._last_backdated_effect)

    def move_past_entry(self, operation: LenientOperation, entry: JournalEntry) -> None:
        """Move the cursor past a delivered entry. If the entry is backdated, mark its operation as such instead."""
        is_backdated = backdating_of(entry) or entry is self._early_event
        if not is_backdated:
            self.cursor = max(self.cursor, entry.number)
            return

        self.backdate(operation)
        precedes_recorded_effects = entry.is_inserted
        if operation.has_effect and not precedes_recorded_effects:
            self._last_backdated_effect = entry.number

    def move_past_call(self, operation: LenientOperation, entry: JournalEntry) -> None:
        """Move `last_record` past a call that has received an entry. Of new calls, only steps and children count."""
        if operation.has_record:
            self.last_record = max(self.last_record, operation.record_number)
        elif operation.has_effect:
            self.last_record = max(self.last_record, entry.number)

    def is_beyond_cursor(self, rank: float) -> bool:
        """Whether a delivery belongs to a later position. With the cursor at 1, the rank 2 does, and 1.5 does not."""
        return rank >= self.cursor + 1

    def expect_early(self, event: JournalEntry) -> None:
        """Treat a signal or a child's end as backdated. The cluster writes those entries, so they carry no mark."""
        self._early_event = event

    def backdate(self, operation: LenientOperation) -> None:
        """Make the operation's entries count as if they came right after the cursor."""
        self._last_backdated_to = self.cursor + 1
        operation.backdated_to = self._last_backdated_to

    def is_backdated_here(self, operation: LenientOperation) -> bool:
        """Whether the operation is backdated to the point right after the cursor."""
        return operation.backdated_to > self.cursor

    @property
    def is_any_backdated_here(self) -> bool:
        return self._last_backdated_to > self.cursor
