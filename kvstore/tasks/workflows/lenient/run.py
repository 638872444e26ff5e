"""A run of a workflow without `strict=True`, whose code may change while the run is in progress.

An *operation* is one call of a step, a child, a sleep or a wait, and its *record* is its first journal entry. A
*branch* is an asyncio task of the run, and `root` is the branch of the workflow's function. This mode adds two things:

- New code may add a call to the run's past. Each entry has a *stamp*, which says how far the run had come, and so
  reveals such a call. The call is then *backdated*: its entries are delivered before the older ones that follow it.
- A cancellation raises `Cancelled` in the function, after which only its cleanup may call further steps.

For example, the journal has `1 reserve, 2 ship`, and new code calls `audit` between them. `audit` writes entry 3,
which a replay may deliver before entry 2. A record is *unclaimed* until the replay has made its call again.

`is_cancelled` says that `Cancelled` has been raised, and `is_root_cancelled` that the function was still running
then.
"""

import asyncio
import sys
from typing import Any, cast, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import leaves
from kvstore.tasks.workflows.engine.entry_request import EntryRequest
from kvstore.tasks.workflows.engine.replay import Operation
from kvstore.tasks.workflows.errors import ContinueAsNew
from kvstore.tasks.workflows.journal.entries import PATCH_APPLIED, PATCH_SKIPPED, Kind
from kvstore.tasks.workflows.lenient.branches import LenientBranch, LenientBranches
from kvstore.tasks.workflows.lenient.cancellation.admission import Admission
from kvstore.tasks.workflows.lenient.cancellation.phases import Cancellation
from kvstore.tasks.workflows.lenient.cancellation.unwinding import Unwinding
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.dry.unknown import Unknown
from kvstore.tasks.workflows.lenient.evidence import Evidence
from kvstore.tasks.workflows.lenient.forecast import Forecast
from kvstore.tasks.workflows.lenient.insertions import Insertions
from kvstore.tasks.workflows.lenient.operations import LenientOperation, operation_of
from kvstore.tasks.workflows.lenient.replay import LenientReplay
from kvstore.tasks.workflows.lenient.stamping import Stamper
from kvstore.tasks.workflows.loop.branches import Branch
from kvstore.tasks.workflows.loop.context import is_handling_error
from kvstore.tasks.workflows.run import Run
from kvstore.tasks.workflows.store import DryStore


@final
class LenientRun(Run):
    """Extends the hooks of `Run`. An operation passes `_must_yield_first`, `_admit` and, if new, `make_entry`."""

    replay: LenientReplay
    deliveries: LenientDeliveries
    root: LenientBranch
    _branches_type = LenientBranches
    _operation_type = LenientOperation

    def _set_up(self) -> None:
        """Create the parts of this mode. The constructor of `Run` calls this."""
        journal = self.journal
        self.replay = LenientReplay(journal)
        branches = cast(LenientBranches, self.loop.branches)
        self.deliveries = LenientDeliveries(journal, self.replay, branches)

        # For a cancellation
        self.cancellation = Cancellation(journal, self.replay, branches, self.deliveries, self.causes)
        self.admission = Admission(self.cancellation, self.stop)  # refuses further work
        self.unwinding = Unwinding(self.cancellation, self.loop)  # carries `Cancelled` through the branches

        # For changed code
        self.forecast = Forecast(journal, self.replay, self.deliveries)  # knows which recorded calls remain
        self.insertions = Insertions(journal, self.replay, self.deliveries, self.forecast)  # pauses for added calls
        self.stamper = Stamper(self.replay, self.deliveries)  # writes stamps
        self.evidence = Evidence(journal, self.replay, self.deliveries)  # reads them
        self.skips_added_waits = False  # true only in a trial replay that has no effect

    def _load_records(self) -> None:
        self.forecast.probe = None  # the last prediction has not seen the new records
        self.evidence.read_new_stamps()
        super()._load_records()

    def _delete_parts(self) -> None:
        super()._delete_parts()
        del self.cancellation, self.admission, self.unwinding
        del self.forecast, self.insertions, self.stamper, self.evidence

    # Operations

    def _must_yield_first(self, operation: Operation) -> bool:
        # A retry loop that swallows `Cancelled` would otherwise never yield.
        return super()._must_yield_first(operation) or self.is_cancelled

    def _admit(self, request: EntryRequest, /) -> None:
        """Check an operation before it waits: raise `Cancelled`, backdate it, or note that it may replace a record."""
        operation = operation_of(request)
        if operation.is_handling_error and self.replay.unclaimed:
            error = sys.exception()
            if error is not None:
                operation.handled_error = repr(error)  # for the error message, if the replay diverges

        self.admission.check(operation)
        if self._is_added_to_past(operation):
            self.replay.position.backdate(operation)
        starts_at_once = not request.due_ms and not request.is_wait
        if operation.has_effect and starts_at_once:
            self.replay.note_effect_start(operation)  # this step or child may be a recorded one under a new name

    def _is_added_to_past(self, operation: LenientOperation) -> bool:
        """Whether the stamps prove that new code has added this call to a part of the run that is over."""
        # Stamps prove nothing if the order of events depends on timing, and only concern calls without an entry.
        if not self.is_repeatable or operation not in self.replay.unrecorded.in_progress:
            return False
        if not self.evidence.is_new(operation):
            return False
        has_moved_from_other_branch = self.deliveries.adoption.has_match_ahead(operation)
        return not has_moved_from_other_branch

    def make_entry(self, operation: Operation, kind: "JournalEntry.Kind.ValueType", **fields: Any) -> JournalEntry:
        """Make an entry, with a stamp that tells later replays how far the run had come."""
        assert isinstance(operation, LenientOperation)
        entry = super().make_entry(operation, kind, **fields)
        entry.is_inserted = self.replay.has_effects_ahead  # recorded steps follow this call

        is_late = operation.was_cancelled and kind != Kind.RETRY  # it ends although the function has cancelled it
        stamp = self.stamper.make(operation, is_late=is_late)
        entry.numbers.extend(stamp.numbers())

        if kind == Kind.SLEEP and operation.is_asyncio_sleep:  # version 0.3 finds this record by its line's text
            entry.data = operation.site.text_digest
        elif kind == Kind.WAIT and self.skips_added_waits:
            entry.kind = Kind.VALUE  # pretend that the signal has arrived
        return entry

    def note_sleep(self, operation: Operation, wait_ms: int, /) -> None:
        """Note what identifies a sleep. Raises `Cancelled` if a cancelled branch repeats an `asyncio.sleep`."""
        assert isinstance(operation, LenientOperation)
        operation.wait_ms = wait_ms
        if operation.kind == "timer":  # `asyncio.sleep`; setting `line_digest` makes `is_asyncio_sleep` true
            # The duration may differ in each replay, as with jitter. The calling line's code still identifies the
            # sleep.
            operation.line_digest = operation.site.code_digest
            operation.is_handling_error = is_handling_error()
            self.admission.check_repetition(operation)

    async def patched(self, name: str, *, retired: bool) -> bool:
        """Return whether to take the new code path: only if old code has not passed this point. Records the answer."""
        if retired:  # the old code path has been deleted
            return True
        operation = cast(LenientOperation, self.begin_operation("patch", name, identity=[name]))
        is_past = self._is_added_to_past(operation)

        def fields() -> dict[str, Any]:
            """Decide only when the entry is written. By then, other branches have replayed their own records."""
            if is_past or self.replay.has_record_ahead_of(operation.branch):
                return {"data": PATCH_SKIPPED}
            return {"data": PATCH_APPLIED}

        entry = await self.record(operation, Kind.PATCH, fields)
        return entry.data != PATCH_SKIPPED

    def unknown_result(self, entry: JournalEntry, /) -> object:
        """Return a placeholder if a trial replay has invented the entry instead of running the step, or else None."""
        store = self.journal.store
        if isinstance(store, DryStore) and entry.number > store.last_real_number:
            return Unknown(self)
        return None

    def _interrupt(self, request: EntryRequest) -> None:
        self.replay.races.note_cancelled(operation_of(request))  # the step may have won against its timeout before
        super()._interrupt(request)

    # The end of the function

    def _branch_raises(self, branch: Branch, error: Exception) -> asyncio.Future[None] | None:
        """Return a future that delays the branch's end while its siblings clean up, or None if it may end now."""
        super()._branch_raises(branch, error)
        if self.is_closed:
            return None
        return self.unwinding.delay_end(cast(LenientBranch, branch), error)

    def result(self) -> Any:
        if self.is_root_cancelled and self._has_ignored_cancel():
            raise self.cancellation.error()
        return super().result()

    def _has_ignored_cancel(self) -> bool:
        """Whether the run counts as cancelled although its function has not ended with `Cancelled`.

        That is so if the function has continued as new, has tried to resume its work, or has never got the exception.
        """
        if self.root.cancelled():  # it has ended with asyncio's own `CancelledError`
            return False
        error = self.root.exception()
        if error is not None:
            return all(isinstance(leaf, ContinueAsNew) for leaf in leaves(error))
        return self.root.has_resumed_work or not self.root.has_seen_cancel
