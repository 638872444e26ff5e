"""What lenient mode knows about an operation, in memory and in the stamps of its entries.

An operation is one call of a step, a child, a sleep or a wait. Its *record* is its first entry in the journal. The
integers that refer to entries are their numbers, which start at 1, so 0 means none.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple, cast

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.deliveries import Want
from kvstore.tasks.workflows.journal import LENIENT_STAMP, stamp_of
from kvstore.tasks.workflows.lenient.branches import LenientBranch
from kvstore.tasks.workflows.lenient.sites import Site
from kvstore.tasks.workflows.replay import Operation


class Stamp(NamedTuple):
    """How far a run had come when it wrote an entry. stamps.py makes and interprets stamps.

    Its layout in `JournalEntry.numbers` is:

        LENIENT_STAMP, place, line, settled_until, len(unrecorded), *unrecorded, *signalled
    """

    place: int = 0  # as in `LenientOperation`
    line: int = 0  # as in `LenientOperation`
    settled_until: int = 0  # each operation that was called before the delivery of this entry has a record,
    unrecorded: Sequence[int] = ()  # except for those with these `short_call`s
    signalled: Sequence[int] = ()  # the `short_call`s of waits that have got their signal, which no entry shows

    @staticmethod
    def of(entry: JournalEntry) -> "Stamp | None":
        numbers = stamp_of(entry, LENIENT_STAMP)
        if not numbers:
            return None
        place, line, settled_until, count, *calls = numbers
        return Stamp(place, line, settled_until, calls[:count], calls[count:])

    def numbers(self) -> list[int]:
        head = [LENIENT_STAMP, self.place, self.line, self.settled_until, len(self.unrecorded)]
        return [*head, *self.unrecorded, *self.signalled]


@dataclass(eq=False, slots=True)
class LenientOperation(Operation):
    branch: LenientBranch
    site: Site = field(init=False)
    handled: str = ""  # the exception that was being handled, if it is known
    wait_ms: int = 0  # the duration of a sleep without a name; 0 for any other operation
    line: int = 0  # for an `asyncio.sleep`, a digest of the calling line's code; otherwise 0
    is_checked: bool = False  # the run's cancellation has let it begin
    is_dropped: bool = False  # the function has cancelled it
    is_matched: bool = False  # its key is final
    is_inserted: bool = False  # new code has run it before operations that were recorded earlier
    place: int = 0  # if new code has inserted it: the entry before which its own entries are delivered
    # If it has no record: the replay's position at the call, and the first record delivered after its own entry.
    previous_record: int = 0
    next_record: float = inf

    def __post_init__(self) -> None:
        self.site = self.branch.calling_site()

    @property
    def short_call(self) -> int:
        """The hash that identifies this call, cut to fit into a stamp."""
        return self.call % 2**49  # seven bytes in an entry

    @property
    def is_timeout(self) -> bool:
        """Whether this is a timer of asyncio other than a sleep, such as that of `asyncio.timeout`."""
        return self.kind == "timer" and not self.line

    @property
    def may_wait(self) -> bool:
        """Whether it blocks its branch until a time, a signal or the end of a child."""
        return self.kind in ("sleep", "timer", "wait", "result") and not self.is_timeout

    def has_line_of(self, record: JournalEntry) -> bool:
        """Whether the record of a timer comes from the same line of code. Timeouts have no line."""
        if not self.line:
            return not record.data  # a timeout matches any timeout, whose record has no data
        line = line_of(record)
        if isinstance(line, int):
            return line == self.line
        return line == self.site.text_digest

    def precedes(self, record: JournalEntry) -> bool:
        """Whether this is a sleep, and an equal record belongs to a later call in its branch, as in a loop.

        The sleep would have claimed its own record at once. It has none if new code has changed its duration.
        """
        if not self.wait_ms or not record.call:
            return False
        return record.branch == self.branch.id


def place_of(entry: JournalEntry) -> int:
    """Return the place of an inserted operation's entry, or 0."""
    numbers = stamp_of(entry, LENIENT_STAMP)
    return numbers[0] if numbers else 0


def line_of(entry: JournalEntry) -> int | bytes:
    """Return the `Site.code_digest` of a sleep's record, or its `Site.text_digest` if it has no stamp."""
    stamp = Stamp.of(entry)
    return entry.data if stamp is None else stamp.line


def operation_of(want: Want) -> LenientOperation:
    return cast(LenientOperation, want.operation)
