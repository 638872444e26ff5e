"""What a *lenient* run, whose workflow is not strict, knows about an operation, in memory and in its entries.

An operation is one call of a step, a child, a sleep or a wait. Its *record* is its first entry in the journal. The
integers that refer to entries are their numbers, which start at 1, so 0 means none.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple, cast

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.deliveries import EntryRequest
from kvstore.tasks.workflows.entries import LENIENT_STAMP, stamp_of
from kvstore.tasks.workflows.lenient.branches import LenientBranch
from kvstore.tasks.workflows.lenient.sites import Site
from kvstore.tasks.workflows.replay import Operation


class Stamp(NamedTuple):
    """How far a run had come when it wrote an entry. stamps.py makes and interprets stamps.

    Its layout in `JournalEntry.numbers` is:

        LENIENT_STAMP, backdated_to, line_digest, settled_until, len(in_progress), *in_progress, *signalled
    """

    backdated_to: int = 0  # deliver the stamped entry just before the entry with this number
    line_digest: int = 0  # for an `asyncio.sleep`, a digest of the calling line's code
    # Each operation that was called before the delivery of the entry `settled_until` has a record, unless its
    # `short_hash` is listed in `in_progress`. So any other call without a record comes from new code.
    settled_until: int = 0
    in_progress: Sequence[int] = ()
    signalled: Sequence[int] = ()  # the hashes of the waits that have got their signal, which no entry shows

    @staticmethod
    def of(entry: JournalEntry) -> "Stamp | None":
        numbers = stamp_of(entry, LENIENT_STAMP)
        if not numbers:
            return None
        backdated_to, line_digest, settled_until, count, *calls = numbers
        return Stamp(backdated_to, line_digest, settled_until, calls[:count], calls[count:])

    def numbers(self) -> list[int]:
        head = [LENIENT_STAMP, self.backdated_to, self.line_digest, self.settled_until, len(self.in_progress)]
        return [*head, *self.in_progress, *self.signalled]


@dataclass(eq=False, slots=True)
class LenientOperation(Operation):
    branch: LenientBranch
    site: Site = field(init=False)
    handled_error: str = ""  # the exception that was being handled, if it is known
    wait_ms: int = 0  # the duration of a sleep without a name; 0 for any other operation
    line_digest: int = 0  # for an `asyncio.sleep`, a digest of the calling line's code; otherwise 0
    is_admitted: bool = False  # the run's cancellation has let it begin
    was_cancelled: bool = False  # the function has cancelled it
    has_entry: bool = False  # the journal has an entry for it, so it will not adopt the record of another call

    # For a call that new code has added
    is_inserted: bool = False  # it runs before operations that were recorded earlier
    backdated_to: int = 0  # its entries are delivered just before the entry with this number
    # The numbers of the records that the replay reached just before and just after this call. The call may have
    # replaced a record between the two.
    previous_record: int = 0
    next_record: float = inf

    def __post_init__(self) -> None:
        self.site = self.branch.calling_site()

    @property
    def short_hash(self) -> int:
        """The hash that identifies this call, cut to fit into a stamp."""
        return self.call_hash % 2**49  # seven bytes in an entry

    @property
    def is_cleanup(self) -> bool:
        """Whether it was called for an exception, in a `finally` block, or at the end of a `with` block."""
        return self.is_handling_error or self.site.is_cleanup

    @property
    def is_unnamed_sleep(self) -> bool:
        """Whether this is a sleep that is identified by its duration."""
        return self.wait_ms != 0

    @property
    def is_asyncio_sleep(self) -> bool:
        return self.line_digest != 0

    @property
    def is_timeout(self) -> bool:
        """Whether this is a timer of asyncio other than a sleep, such as that of `asyncio.timeout`."""
        return self.kind == "timer" and not self.is_asyncio_sleep

    @property
    def is_blocking(self) -> bool:
        """Whether it blocks its branch until a time, a signal or the end of a child."""
        return self.kind in ("sleep", "timer", "wait", "result") and not self.is_timeout

    def has_line_of(self, record: JournalEntry) -> bool:
        """Whether the record of a timer comes from the same line of code. Timeouts have no line."""
        if not self.is_asyncio_sleep:
            return not is_from_asyncio_sleep(record)  # a timeout matches any timeout
        line = line_of(record)
        if isinstance(line, int):
            return line == self.line_digest
        return line == self.site.text_digest

    def is_earlier_round_of(self, record: JournalEntry) -> bool:
        """Whether this is a sleep, and an equal record belongs to a later call in its branch, as in a loop.

        The sleep would have claimed its own record at once. It has none if new code has changed its duration.
        """
        if not self.is_unnamed_sleep or not names_its_branch(record):
            return False
        return record.branch == self.branch.id


def names_its_branch(record: JournalEntry) -> bool:
    """Whether `record.branch` is valid. Older workers recorded neither the branch nor the hash of the call."""
    return record.call != 0


def is_from_asyncio_sleep(record: JournalEntry) -> bool:
    """Whether a SLEEP record comes from `asyncio.sleep`. Only that stores data, which is a digest of its line."""
    return bool(record.data)


def backdating_of(entry: JournalEntry) -> int:
    """Return the number of the entry before which this entry is delivered, or 0 if it is not backdated."""
    numbers = stamp_of(entry, LENIENT_STAMP)
    return numbers[0] if numbers else 0


def line_of(entry: JournalEntry) -> int | bytes:
    """Return the `Site.code_digest` of a sleep's record, or its `Site.text_digest` if it has no stamp."""
    stamp = Stamp.of(entry)
    return entry.data if stamp is None else stamp.line_digest


def operation_of(request: EntryRequest) -> LenientOperation:
    return cast(LenientOperation, request.operation)
