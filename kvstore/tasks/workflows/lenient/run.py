"""A *lenient* run: a run of a workflow that is not strict, whose code may change while the run is in progress.

This class connects the parts of the mode: cancellation.py raises `Cancelled`, insertions.py and sleeps.py fit changed
code into the run's past, and verdicts.py and dry.py stop a replay that would repeat an effect.

Terms:

- An *operation* is one call of a step, a child, a sleep or a wait. It *requests* its journal entries.
- A *branch* is an asyncio task of the run. The *root* is the branch of the workflow's function.
- A replayed operation *claims* its *record*, the first entry that an earlier attempt wrote for it. A replay
  *diverges* if a new step replaces a record. Messages call that "going astray". The check for it is the *verdict*.
- Entries are delivered by their *rank*, which is normally their number. An operation that new code has inserted
  before entry N is *backdated* to N, and its entries have the rank N - 0.5. Infinity means that no entry is next.
- A *dry run* replays a copy of the journal without any effect, and invents the missing entries. A *probe* is a dry run
  that also skips added waits, to find the records that the code no longer claims.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from functools import partial
from math import inf
from typing import Any, Final, cast, final

from kvstore.client.logs import Logger
from kvstore.pb.tasks_pb2 import JournalEntry, Suspension, TaskJournalResponse
from kvstore.tasks.attempt.outcome import Failure, leaves
from kvstore.tasks.workflows.branches import Branch
from kvstore.tasks.workflows.context import is_handling_error
from kvstore.tasks.workflows.deliveries import FIRST_EVENT
from kvstore.tasks.workflows.entries import EFFECTS, PATCH_APPLIED, PATCH_SKIPPED, Kind
from kvstore.tasks.workflows.entry_request import EntryRequest
from kvstore.tasks.workflows.errors import UNDECIDED, ContinueAsNew, RunStopped
from kvstore.tasks.workflows.lenient.admission import Admission
from kvstore.tasks.workflows.lenient.branches import LenientBranch, LenientBranches
from kvstore.tasks.workflows.lenient.cancellation import Cancellation, Phase
from kvstore.tasks.workflows.lenient.deliveries import BACKDATED_LEAD, LenientDeliveries
from kvstore.tasks.workflows.lenient.dry import Finding, Unknown, evaluate_code
from kvstore.tasks.workflows.lenient.forecast import Forecast, Probe
from kvstore.tasks.workflows.lenient.insertions import Insertions
from kvstore.tasks.workflows.lenient.operations import LenientOperation, operation_of
from kvstore.tasks.workflows.lenient.replay import LenientReplay
from kvstore.tasks.workflows.lenient.sleeps import adopt_changed_sleep
from kvstore.tasks.workflows.lenient.stamps import Stamps
from kvstore.tasks.workflows.lenient.unwinding import Unwinding
from kvstore.tasks.workflows.lenient.verdicts import verdict_on
from kvstore.tasks.workflows.replay import Operation, describe, went_astray
from kvstore.tasks.workflows.run import POLL_SECONDS, Run, Starter, Verdict
from kvstore.tasks.workflows.store import DryStore

log = Logger(__name__)

NAMES_MAX: Final = 10  # the maximum number of step names in a log line
PROBE_ROUNDS: Final = 200  # a probe gives up after this many rounds of invented entries without a claim


@final
class LenientRun(Run):
    replay: LenientReplay
    deliveries: LenientDeliveries
    root: LenientBranch
    _cancellation: Cancellation
    _admission: Admission
    _unwinding: Unwinding
    _forecast: Forecast
    _insertions: Insertions
    _stamps: Stamps
    _is_probe: bool
    _branches_type = LenientBranches
    _operation_type = LenientOperation

    def _set_up(self) -> None:
        """Create the parts of this mode. The constructor of `Run` calls this."""
        journal = self.journal
        self.replay = LenientReplay(journal)
        branches = cast(LenientBranches, self.loop.branches)
        self.deliveries = LenientDeliveries(journal, self.replay, branches)
        self._cancellation = Cancellation(journal, self.replay, branches, self.deliveries, self.causes)
        self._admission = Admission(self._cancellation, self.stop)
        self._unwinding = Unwinding(self._cancellation, self.loop)
        self._forecast = Forecast(journal, self.replay, self.deliveries)
        self._insertions = Insertions(journal, self.replay, self.deliveries, self._forecast)
        self._stamps = Stamps(journal, self.replay, self.deliveries)
        self._is_probe = False

    def _expect_more(self) -> None:
        self._forecast.probe = None  # the last probe has not seen the new records
        self._stamps.read()
        super()._expect_more()

    def release(self) -> None:
        super().release()
        if not hasattr(self, "journal"):  # `Run.release` deletes the journal only if nothing is running any more
            del self._cancellation, self._admission, self._unwinding, self._forecast, self._insertions, self._stamps

    # Operations

    def entry(self, operation: Operation, kind: "JournalEntry.Kind.ValueType", **fields: Any) -> JournalEntry:
        """Make an entry, with a stamp that tells later replays how far the run had come."""
        assert isinstance(operation, LenientOperation)
        entry = super().entry(operation, kind, **fields)
        entry.is_inserted = self.replay.has_effects_ahead
        is_late = operation.was_cancelled and kind != Kind.RETRY  # it ends although the function has cancelled it
        stamp = self._stamps.make(operation, is_late=is_late)
        entry.numbers.extend(stamp.numbers())
        if kind == Kind.SLEEP and operation.is_asyncio_sleep:  # version 0.3 finds this record by its line's text
            entry.data = operation.site.text_digest
        elif kind == Kind.WAIT and self._is_probe:
            entry.kind = Kind.VALUE  # a probe skips an added wait by pretending that its signal has arrived
        return entry

    def note_sleep(self, operation: Operation, wait_ms: int, /) -> None:
        """Note what identifies a sleep. Raises `Cancelled` if a cancelled branch repeats an `asyncio.sleep`."""
        assert isinstance(operation, LenientOperation)
        operation.wait_ms = wait_ms
        if operation.kind == "timer":
            # Its duration may differ in each replay, as with jitter. Its line then still tells it from other sleeps.
            operation.line_digest = operation.site.code_digest
            operation.is_handling_error = is_handling_error()
            self._admission.check_repetition(operation)

    async def patched(self, name: str, *, retired: bool) -> bool:
        """Return the recorded answer. Without one, record False if the run has passed this point, and else True."""
        if retired:
            return True
        operation = cast(LenientOperation, self.operation("patch", name, name))
        is_past = self._is_added_to_past(operation)

        def fields() -> dict[str, Any]:
            if is_past or self.replay.has_record_ahead_of(operation.branch):
                return {"data": PATCH_SKIPPED}
            return {"data": PATCH_APPLIED}

        entry = await self.record(operation, Kind.PATCH, fields)
        return entry.data != PATCH_SKIPPED

    def _is_added_to_past(self, operation: LenientOperation) -> bool:
        """Whether the stamps prove that new code has added this call to a part of the run that is over."""
        if not self.is_repeatable or operation not in self.replay.unrecorded.in_progress:
            return False
        return self._stamps.is_new(operation) and not self.deliveries.adoption.has_match_ahead(operation)

    def _must_yield_first(self, operation: Operation) -> bool:
        return super()._must_yield_first(operation) or self.is_cancelled

    def _admit(self, request: EntryRequest, /) -> None:
        """Check an operation before it waits: raise `Cancelled`, backdate it, or note that it may replace a record."""
        operation = operation_of(request)
        if operation.is_handling_error and self.replay.unclaimed:
            error = sys.exception()
            if error is not None:
                operation.handled_error = repr(error)  # for the error message, if the replay diverges

        self._admission.check(operation)
        if self._is_added_to_past(operation):
            self.replay.position.backdate(operation)
        starts_at_once = not request.due_ms and not request.is_wait
        if operation.has_effect and starts_at_once:
            self.replay.note_call(operation)

    def _interrupt(self, request: EntryRequest) -> None:
        self.replay.races.note_cancelled(operation_of(request))
        super()._interrupt(request)

    def _branch_raises(self, branch: Branch, error: Exception) -> asyncio.Future[None] | None:
        super()._branch_raises(branch, error)
        if self.is_closed:
            return None
        return self._unwinding.delay_end(cast(LenientBranch, branch), error)

    # The attempt

    async def advance(self) -> Suspension | None:
        """Run the function until it finishes or can be suspended. Then check the records that it has not claimed."""
        suspension = await super().advance()
        if self.replay.unclaimed and self._has_claimed_all:
            failure = verdict_on(self.replay, is_complete=True)
            if failure is not None:
                raise RunStopped(failure)
            self._log_unused_records(is_finished=suspension is None)

        if suspension is None:
            self.closing_note = self._cancellation.report_skipped(self._admission.refused)
        elif self._is_handing_over:
            suspension.seen = self._stamps.seen_at_hand_over()
        return suspension

    def _log_unused_records(self, *, is_finished: bool) -> None:
        """Log the recorded steps that the code no longer calls, and the new steps. A renamed step may be in both."""
        journal = self.journal
        # During a deploy, the older code does not come to the steps that the newer code has inserted.
        unused = {
            describe(record)
            for record in self.replay.unclaimed_effects.records.values()
            if is_finished or not record.is_inserted
        }
        if not unused:
            return

        recent = [entry for entry in journal.entries if entry.is_inserted or entry.number > journal.past.loaded_until]
        added = {describe(entry) for entry in recent if entry.kind in EFFECTS} - unused
        fields = {
            "task": journal.store.id,
            "records": tuple(sorted(unused)[:NAMES_MAX]),
            "new": tuple(sorted(added)[:NAMES_MAX]),
        }
        if is_finished and added:
            log.warning(
                "the replay left records unused and ran new steps; if one was renamed, it has run twice", **fields
            )
        elif is_finished:
            log.warning("the replay left records unused; the code has changed", **fields)
        elif added:  # a suspended run may still come to the records
            log.info("the replay left records unused; the code has changed", **fields)

    @property
    def _has_claimed_all(self) -> bool:
        """Whether the replay will claim no further records. It still may after a pending step or an added wait."""
        if self.is_finished or self.replay.is_past_all_records:
            return True
        if self._actions.steps.ready:
            return False
        return not any(_is_added(operation_of(request)) for request in self.deliveries.requests)

    async def _deliver_all(self) -> None:
        """Deliver all entries. If the replay diverges, raise `RunStopped` before any step or write starts."""
        while True:
            await super()._deliver_all()
            if not self._needs_verdict():
                return
            self.replay.is_verdict_due = False
            # First assume the worst case, in which no further record is claimed. A dry run is needed only if the replay
            # would diverge in that case.
            may_go_astray = verdict_on(self.replay, is_complete=True) is not None
            if may_go_astray:
                failure = await self._look_ahead()
                if failure is not None:
                    raise RunStopped(failure)

    def _needs_verdict(self) -> bool:
        """Whether an unchecked replay is about to have an effect."""
        if not self.replay.is_verdict_due or self.journal.store.is_dry:
            return False
        if self._actions.steps.ready or self._actions.writes.ready:
            return True
        return self._cancellation.is_pending

    async def _deliver_next(self) -> bool:
        """Make one move: spread the cancellation, examine changed code, or deliver an entry.

        Returns False if there is nothing to do. After True, the branches run, and this is called again.
        """
        cancellation = self._cancellation
        self.replay.note_blocked()
        if not self.deliveries.compensations and self._unwinding.advance():
            return True

        # Once the function has ended, its remaining branches must not consume signals.
        events_blocked_from = FIRST_EVENT if self.root.done() else cancellation.events_blocked_from
        rank = self.deliveries.adopt_until_next_rank(events_blocked_from)
        if self.replay.unclaimed and await self._probe_or_adopt_sleep(rank):
            return True
        if self._pause_for_insertions(rank):
            # Only the backdated operation may go on, with a signal or a child's end that has arrived for it.
            if self.deliveries.deliver_event_early(events_blocked_from):
                return True
            rank = inf

        if self._is_cancelled_before(rank):
            self.is_cancelled = True
            self.is_root_cancelled = not self.root.done()
            cancellation.raise_in_operations()
        elif rank == inf:
            return False
        elif _is_backdated(rank):  # the entry is newer than those that follow, so it must not advance the loop's time
            self.deliveries.deliver()
        else:
            self._deliver()
        return True

    def _is_cancelled_before(self, rank: float) -> bool:
        """Whether the turn of the CANCELLING entry has come."""
        cancelling_number = self.journal.index.cancelling_at  # the entry's number, or 0 if there is none
        if not cancelling_number or cancelling_number >= rank:
            return False
        return not self.is_finished and self._cancellation.is_drained

    def _is_after_cursor(self, rank: float) -> bool:
        """Whether an entry comes after the last delivered entry, and after what is backdated to that point."""
        rank_if_backdated_here = self.replay.position.cursor + 1 - BACKDATED_LEAD
        return rank > rank_if_backdated_here

    async def _probe_or_adopt_sleep(self, rank: float) -> bool:
        """If the next delivery would skip an unclaimed record, run a probe, or give the record to a changed sleep.

        Returns whether it has done either, so that the next entry must be chosen again.
        """
        forecast = self._forecast
        if self._is_probe or not self._is_after_cursor(rank):
            return False
        if not self._insertions.would_skip_record(min(rank, self.deliveries.adoption.limit)):
            return False

        if forecast.probe is None or forecast.is_outdated(forecast.probe):
            forecast.probe = await self._probe()
            return True
        return adopt_changed_sleep(self.journal, self.replay, self.deliveries, forecast.probe)

    def _pause_for_insertions(self, rank: float) -> bool:
        """Backdate the operations that keep the function from a record. Returns whether the next entry must wait."""
        if not self._is_after_cursor(rank):
            return False
        insertions = self._insertions
        before = min(rank, self.deliveries.adoption.limit)
        # Once the function has ended, its remaining branches get no signals, so a pause for their waits would never
        # end.
        missed = None if self.root.done() else insertions.find_missed_record(before)
        insertions.update_pause(missed)
        return insertions.is_paused

    def _start_actions(self) -> None:
        """Start the ready steps and writes. If a cancellation is due, begin it instead, once nothing is running."""
        actions = self._actions
        cancellation = self._cancellation
        if not actions.steps.running and cancellation.is_drained:
            if not actions.writes.running:
                self._refuse_cancellation_in_past()
                note = cancellation.begin_cancelling_children()
                actions.start(partial(self.cancel_children, note), actions.steps, copy_context())
        elif cancellation.phase is not Phase.CANCELLING_CHILDREN:
            actions.start_ready(self._may_start)

    def _refuse_cancellation_in_past(self) -> None:
        """Fail the run if it would be cancelled at a wait that new code has added before completed calls.

        Raising `Cancelled` at that wait would skip the compensation of those calls.
        """
        if self._is_probe or self.root.done():
            return
        record = self._forecast.find_completed_call_after_added_wait()
        if record is not None:
            past = f"entry {record.number} of the journal, {describe(record)}"
            raise RunStopped(went_astray(line="", difference=f"it is cancelled at a wait that was added before {past}"))

    def _may_start(self, request: EntryRequest) -> bool:
        is_stopped = request.is_effect and self._cancellation.is_pending
        if is_stopped and not self._cancellation.must_wait_for(request):
            return False
        return super()._may_start(request) and self._insertions.may_start(request)

    def result(self) -> Any:
        if self.is_root_cancelled and self._has_ignored_cancel():
            raise self._cancellation.error()
        return super().result()

    def _has_ignored_cancel(self) -> bool:
        """Whether the run counts as cancelled although its function has not ended with `Cancelled`.

        That is so if the function has continued as new, has tried to resume its work, or has never got the exception.
        """
        if self.root.cancelled():
            return False
        error = self.root.exception()
        if error is not None:
            return all(isinstance(leaf, ContinueAsNew) for leaf in leaves(error))
        return self.root.has_resumed_work or not self.root.has_seen_cancel

    # Dry runs

    @classmethod
    async def check(cls, start: Starter) -> Verdict:
        finding = await evaluate_code(cast(Callable[[], Awaitable[LenientRun]], start))
        if finding.failure is not None:
            return Verdict.of(finding.failure)
        if not finding.is_complete:
            return Verdict("undecided", "the rest depends on an added operation, or on I/O outside a step")
        if finding.unused:
            skipped = describe(finding.unused[0])
            return Verdict(
                "undecided", f"it skips {skipped}, and goes astray if it calls that later with other arguments"
            )
        return Verdict("ok")

    def unknown_result(self, entry: JournalEntry, /) -> object:
        store = self.journal.store
        if isinstance(store, DryStore) and entry.number > store.last_real:
            return Unknown(self)
        return None

    async def _dry_run(self) -> "LenientRun":
        """Start a dry run on a copy of the journal's real entries."""
        journal = self.journal
        store = journal.store
        last_real = store.last_real if isinstance(store, DryStore) else journal.last_number
        copy = TaskJournalResponse(
            entries=[entry for entry in journal.entries if entry.number <= last_real],
            serial=journal.serial,
            now_ms=journal.clock.now_ms(),
            offset_ms=journal.offset_ms,
            seen=journal.past.suspended_at,
        )
        run: LenientRun = await self.function.dry_run(self._attempt, copy, journal.past.loaded_until)
        run.journal.store.allows_io = store.allows_io
        run._forecast.probe = self._forecast.probe
        return run

    async def _probe(self) -> Probe:
        """Find out which records the code still claims once its added operations have ended."""
        run = await self._dry_run()
        run._is_probe = True
        if not run.journal.index.cancelling_at:
            run.journal.index.cancel_requests.clear()  # a pending cancellation would end the probe early
        run._forecast.probe = Probe()  # the probe itself assumes that every record will be claimed
        finding = await run.play()
        certain_until = inf if finding.is_complete else run.replay.position.cursor
        return Probe(frozenset(run.replay.unclaimed), certain_until, self.journal.last_number)

    async def _look_ahead(self) -> Failure | None:
        """Try the added steps in a dry run. Return the failure if they replace records, or else None."""
        added = self.replay.additions.identities
        at_worst = verdict_on(self.replay, is_complete=True)
        finding = await evaluate_code(self._dry_run)
        if not added <= finding.added:  # the dry run has not made the same calls, so it proves nothing
            return at_worst
        if finding.is_complete:
            self.replay.additions.harmless_identities |= finding.added
        return finding.failure

    async def play(self) -> Finding:
        """Take a dry run as far as it can go, and close it."""
        replay = self.replay
        error = None
        try:
            await self._advance_dry()
            if self.root.done() and not self.root.cancelled():
                error = self.root.exception()
            # An `Unknown` result normally stops the dry run when it is used. But code that checks its type directly, as
            # C functions do, raises TypeError instead.
            may_have_used_unknown = isinstance(error, TypeError) and replay.additions.identities
            is_complete = self._has_claimed_all and not may_have_used_unknown
        except RunStopped as stopped:
            if stopped.failure is not UNDECIDED:
                return Finding(stopped.failure, is_complete=True, added=replay.additions.identities)
            is_complete = False
        finally:
            await self.close()

        verdict = verdict_on(replay, is_complete=is_complete)
        if verdict is None and is_complete:
            verdict = self._verdict_on_error(error)
        unused = [record for record in replay.unclaimed_effects.records.values() if not record.is_inserted]
        return Finding(verdict, is_complete, replay.additions.identities, unused)

    def _verdict_on_error(self, error: BaseException | None) -> Failure | None:
        """Return a failure if the function has raised while records still lie ahead."""
        if not isinstance(error, Exception) or self.replay.is_past_all_records:
            return None
        problem = f"the replay went astray, and raised before the end of the journal:\n{Failure.of(error).error}"
        return Failure(problem, is_final=True)

    async def _advance_dry(self) -> None:
        """Like `advance`, but skip time, and stop after the last record. Raises `RunStopped` if undecided."""
        actions = self._actions
        rounds: Counter[int] = Counter()  # by the number of unclaimed records
        while True:
            await self._deliver_all()
            if self.replay.is_past_all_records or self.is_finished:
                return

            unclaimed = len(self.replay.unclaimed)
            rounds[unclaimed] += 1
            if self._is_probe and rounds[unclaimed] > PROBE_ROUNDS:
                raise RunStopped(UNDECIDED)

            self._start_actions()
            if actions.steps.running or actions.writes.running:
                await self._changed.wait()
            elif actions.next_due_ms():
                actions.advance_to(actions.next_due_ms())
            elif not self._may_wake_without_entry:
                self._suspension()  # raises if nothing can wake the run
                return
            elif self.loop.is_busy or not await self._wait_for_change(POLL_SECONDS):
                raise RunStopped(UNDECIDED)


def _is_backdated(rank: float) -> bool:
    return rank != int(rank)


def _is_added(operation: LenientOperation) -> bool:
    """Whether new code has added this waiting operation."""
    if operation.is_inserted:
        return True
    return not operation.has_record and operation.kind != "result"  # waiting for a child's result leaves no record
