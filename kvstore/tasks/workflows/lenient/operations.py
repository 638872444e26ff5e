"""An operation of a *lenient* run, whose code may change while the run is in progress.

An operation is one call of a step, a child, a sleep or a wait, made by a *branch*, which is an asyncio task of the run.
Its *record* is its first journal entry, if an earlier attempt has written that. Entries are numbered from 1, so 0 means
none. If the journal has `1 reserve, 2 ship`, and new code calls `audit` between the two, then `audit` has no record and
is *inserted*, with `previous_record_number` 1 and `next_record_number` 2.

The kinds of operations that wait are:

    "sleep"     `workflows.sleep`
    "timer"     a timer of asyncio: `asyncio.sleep` if it has a `line_digest`, or else a timeout
    "wait"      `wait_for`, which waits for a signal
    "result"    `Child.result`
"""

from dataclasses import dataclass, field
from math import inf
from typing import cast

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.engine.replay import Operation
from kvstore.tasks.workflows.lenient.branches import LenientBranch
from kvstore.tasks.workflows.lenient.records import Stamp, is_from_asyncio_sleep
from kvstore.tasks.workflows.lenient.sites import Site


@dataclass(eq=False, slots=True)
class LenientOperation(Operation):
    branch: LenientBranch
    site: Site = field(init=False)  # where the user's code has made the call
    handled_error: str = ""  # the exception that was being handled, if it is known
    wait_ms: int = 0  # the duration of a sleep without a name; 0 for any other operation
    line_digest: int = 0  # for an `asyncio.sleep`, a digest of the calling line's code; otherwise 0
    was_checked_after_cancel: bool = False  # a cancelled run has already decided whether this call may run
    was_cancelled: bool = False  # the function has cancelled it
    has_entry: bool = False  # it has a record, or has received an entry in this attempt

    # For a call that new code has added
    is_inserted: bool = False  # the code calls it before operations that were recorded earlier
    # The function normally receives entries in the journal's order. If this is 2, it receives those of this call
    # just before entry 2, although they are newer. An inserted call gets this only where the order is known to
    # matter.
    backdated_to: int = 0
    # The records that the replay reached just before and just after this call. If they are 1 and 3, and no call uses
    # record 2, then this call has replaced that one.
    previous_record_number: int = 0
    next_record_number: float = inf

    def __post_init__(self) -> None:
        self.site = self.branch.calling_site()

    @property
    def short_hash(self) -> int:
        """The hash that identifies this call, shortened for storage in other calls' entries."""
        return self.call_hash % 2**49  # 49 bits take seven bytes as a varint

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
    def is_sleep_or_wait(self) -> bool:
        """Whether it blocks its branch until a time, a signal or the end of a child."""
        return self.kind in ("sleep", "timer", "wait", "result") and not self.is_timeout

    def matches_timer_record(self, record: JournalEntry) -> bool:
        """Whether this timer and a timer's record are both timeouts, or are sleeps from the same line of code."""
        if not self.is_asyncio_sleep:
            return not is_from_asyncio_sleep(record)  # a timeout matches any timeout
        stamp = Stamp.of(record)
        if stamp is None:  # version 0.3 stored a digest of the line's source text instead
            return record.data == self.site.text_digest
        return stamp.line_digest == self.line_digest


def operation_of(request: EntryRequest) -> LenientOperation:
    return cast(LenientOperation, request.operation)
