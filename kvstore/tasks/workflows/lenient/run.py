"""A run of a workflow that is not strict."""

import asyncio
import json
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from functools import partial
from math import inf
from typing import Any, Final, cast, final

from kvstore.pb.tasks_pb2 import JournalEntry, Suspension, TaskJournalResponse
from kvstore.tasks.attempt.outcome import Failure, leaves
from kvstore.tasks.workflows.branches import Branch, is_handling
from kvstore.tasks.workflows.deliveries import Want
from kvstore.tasks.workflows.errors import UNDECIDED, ContinueAsNew, RunStopped
from kvstore.tasks.workflows.journal import Kind
from kvstore.tasks.workflows.lenient import warnings
from kvstore.tasks.workflows.lenient.branches import LenientBranch, LenientBranches
from kvstore.tasks.workflows.lenient.cancellation import Cancellation
from kvstore.tasks.workflows.lenient.deliveries import LenientDeliveries
from kvstore.tasks.workflows.lenient.dry import Finding, Unknown, find_out
from kvstore.tasks.workflows.lenient.insertions import Insertions, Probe
from kvstore.tasks.workflows.lenient.replay import LenientOperation, LenientReplay, operation_of
from kvstore.tasks.workflows.lenient.sleeps import adopt_changed_sleep
from kvstore.tasks.workflows.lenient.stamps import Stamps
from kvstore.tasks.workflows.replay import Operation, describe, went_astray
from kvstore.tasks.workflows.run import POLL_SECONDS, Run, Starter, Verdict
from kvstore.tasks.workflows.store import DryStore

PROBE_ROUNDS: Final = 200  # a probe gives up after this many rounds of invented entries without a claim


@final
class LenientRun(Run):
    replay: LenientReplay
    deliveries: LenientDeliveries
    root: LenientBranch
    _branches_type = LenientBranches
    _operation_type = LenientOperation

    def _set_up(self) -> None:
        journal = self.journal
        self.replay = LenientReplay(journal)
        self.deliveries = LenientDeliveries(journal, self.replay, cast(LenientBranches, self.loop.branches))
        self._cancellation = Cancellation(journal, self.replay, self.loop, self.deliveries, self.causes, self.stop)
        self._insertions = Insertions(journal, self.replay, self.deliveries)
        self._stamps = Stamps(journal, self.replay, self.deliveries)
        self._is_probe = False

    def _expect_more(self) -> None:
        self._insertions.probe = None
        self._stamps.read()
        super()._expect_more()

    def release(self) -> None:
        super().release()
        if not hasattr(self, "journal"):
            del self._cancellation, self._insertions, self._stamps

    # Operations

    def entry(self, operation: Operation, kind: "JournalEntry.Kind.ValueType", **fields: Any) -> JournalEntry:
        assert isinstance(operation, LenientOperation)
        entry = super().entry(operation, kind, **fields)
        entry.is_inserted = self.replay.is_early
        stamp = self._stamps.make(operation, is_late=operation.is_dropped and kind != Kind.RETRY)
        entry.numbers.extend(stamp.numbers())
        if kind == Kind.SLEEP and operation.line:
            entry.data = operation.site.text_digest
        elif kind == Kind.WAIT and self._is_probe:
            entry.kind = Kind.VALUE  # stands for the signal of an added wait
        return entry

    def note_sleep(self, operation: Operation, wait_ms: int, /) -> None:
        assert isinstance(operation, LenientOperation)
        operation.wait_ms = wait_ms
        if operation.kind == "timer":
            # Its duration may differ in each replay, as with jitter. Its line then still tells it from other sleeps.
            operation.line = operation.site.code_digest
            operation.is_handling = is_handling()
            self._cancellation.check_repetition(operation)

    async def patched(self, name: str, *, retired: bool) -> bool:
        if retired:
            return True
        operation = cast(LenientOperation, self.operation("patch", name, name))
        is_past = self._is_inserted(operation)

        def fields() -> dict[str, Any]:
            return {"data": json.dumps(not (is_past or self.replay.is_behind(operation.branch))).encode()}

        return (await self.record(operation, Kind.PATCH, fields)).data != b"false"

    def _is_inserted(self, operation: LenientOperation) -> bool:
        is_candidate = self.is_repeatable and operation in self.replay.unrecorded
        return is_candidate and self._stamps.is_new(operation) and not self.replay.may_adopt(operation)

    def _must_pause(self, operation: Operation) -> bool:
        return super()._must_pause(operation) or self.is_cancelled

    def _admit(self, want: Want, /) -> None:
        operation = operation_of(want)
        if operation.is_handling and self.replay.unclaimed and (error := sys.exception()) is not None:
            operation.handled = repr(error)
        self._cancellation.check(operation)
        if self._is_inserted(operation):
            self.replay.give_place(operation)
        if operation.has_effect and not want.due_ms and not want.is_wait:
            self.replay.note_call(operation)
            if operation.is_handling and not (operation.record or self.journal.store.is_dry):
                warnings.warn_of_overtaking(operation, self.function.name)

    def _interrupt(self, want: Want) -> None:
        self.replay.dropped[operation_of(want)] = None
        super()._interrupt(want)

    def _branch_raises(self, branch: Branch, error: Exception) -> asyncio.Future[None] | None:
        super()._branch_raises(branch, error)
        return None if self.is_closed else self._cancellation.delay_end(cast(LenientBranch, branch), error)

    # The attempt

    async def advance(self) -> Suspension | None:
        suspension = await super().advance()
        if self.replay.unclaimed and self._has_claimed_all:
            if failure := self.replay.verdict(is_complete=True):
                raise RunStopped(failure)
            warnings.warn_of_unused(self.journal, self.replay, is_finished=suspension is None)
        if suspension is None:
            self.closing_note = self._cancellation.report_skipped(self._cancellation.refused)
        else:
            warnings.warn_of_new_wait(self.replay, self.function.name)
            if self._is_handing_over:
                suspension.seen = self._stamps.seen_at_hand_over()
        return suspension

    @property
    def _has_claimed_all(self) -> bool:
        """No further records would be claimed, as they might after a wait that new code has added."""
        if self.is_finished or self.replay.is_exhausted:
            return True
        waiting = map(operation_of, self.deliveries.wants)
        is_added = any(call.is_inserted or not (call.record or call.kind == "result") for call in waiting)
        return not (is_added or self._actions.ready_steps)

    async def _deliver_all(self) -> None:
        """Also make sure that no action starts in a replay that goes astray."""
        while True:
            await super()._deliver_all()
            has_work = self._actions.ready_steps or self._actions.ready_writes or self._cancellation.is_requested
            if not (has_work and self.replay.is_unchecked) or self.journal.store.is_dry:
                return
            self.replay.is_unchecked = False
            if self.replay.verdict(is_complete=True) and (failure := await self._look_ahead()):
                raise RunStopped(failure)

    async def _deliver_next(self) -> bool:
        cancellation = self._cancellation
        self.replay.note_blocked()
        if cancellation.spread():
            return True
        # A signal must not go to a branch that the function has left behind.
        closed_from = 0 if self.root.done() else cancellation.closed_from
        rank = self.deliveries.oldest(closed_from)
        if self.replay.unclaimed and rank > self.replay.passed + 0.5 and await self._examine_change(rank):
            return True
        if self._is_held(rank):
            if self.deliveries.promote(closed_from):
                return True
            rank = inf
        if 0 < self.journal.cancelling < rank and not self.is_finished and cancellation.may_begin:
            self.is_cancelled = True
            self.is_root_cancelled = not self.root.done()
            cancellation.raise_in_operations()
        elif rank == inf:
            return False
        elif rank % 1:  # an entry with a place does not advance the loop's time
            self.deliveries.deliver()
        else:
            self._deliver()
        return True

    async def _examine_change(self, rank: float) -> bool:
        """If the replay is about to pass a record, find out why. Returns whether something may have changed."""
        insertions = self._insertions
        if self._is_probe or not insertions.is_passing_record(min(rank, self.deliveries.limit)):
            return False
        if insertions.probe is None or insertions.is_outdated(insertions.probe):
            insertions.probe = await self._probe()
            return True
        return adopt_changed_sleep(self.replay, self.deliveries, insertions.probe)

    def _is_held(self, rank: float) -> bool:
        """Whether the entry with this rank must wait for an inserted operation."""
        if rank <= self.replay.passed + 0.5:
            return False
        insertions = self._insertions
        before = min(rank, self.deliveries.limit)
        # A branch that the function has left behind gets no signal, so its wait would hold the run for ever.
        may_be_stuck = not self.root.done() and insertions.is_passing_record(before)
        return insertions.holds(insertions.missed_record(before) if may_be_stuck else None)

    def _start_actions(self) -> None:
        actions = self._actions
        cancellation = self._cancellation
        if not actions.steps and cancellation.may_begin:
            if not actions.writes:
                self._refuse_cancellation_in_past()
                actions.start(partial(self.cancel_children, cancellation.begin()), actions.steps, copy_context())
        elif not cancellation.is_beginning:
            actions.start_ready(self._may_start)

    def _refuse_cancellation_in_past(self) -> None:
        """`Cancelled` at an added wait would skip the compensation of what the run has done behind that wait."""
        if self._is_probe or self.root.done():
            return
        if (record := self._insertions.ended_behind_wait()) is not None:
            past = f"entry {record.number} of the journal, {describe(record)}"
            raise RunStopped(went_astray("", f"it is cancelled at a wait that was added before {past}"))

    def _may_start(self, want: Want) -> bool:
        if want.is_effect and self._cancellation.is_requested and not self._cancellation.goes_first(want):
            return False
        return super()._may_start(want) and self._insertions.may_start(want)

    def result(self) -> Any:
        if not self.is_root_cancelled:
            return super().result()
        if self._has_ignored_cancel():
            raise self._cancellation.error()
        result = super().result()
        warnings.warn_of_general_handler(self.causes, self.function._code, self.function.name)
        return result

    def _has_ignored_cancel(self) -> bool:
        """Only a function that has caught `Cancelled` itself, and has not tried to go on, may end its run otherwise."""
        error = asyncio.CancelledError() if self.root.cancelled() else self.root.exception()
        if error is not None:
            return all(isinstance(leaf, ContinueAsNew) for leaf in leaves(error))
        return self.root.is_persisting or not self.root.has_seen_cancel

    # Dry runs

    @classmethod
    async def check(cls, start: Starter) -> Verdict:
        finding = await find_out(cast(Callable[[], Awaitable[LenientRun]], start))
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
        return Unknown(self) if isinstance(store, DryStore) and entry.number > store.last_real else None

    async def _dry_run(self) -> "LenientRun":
        journal = self.journal
        store = journal.store
        last = store.last_real if isinstance(store, DryStore) else journal.seen
        copy = TaskJournalResponse(
            entries=[entry for entry in journal.entries if entry.number <= last],
            serial=journal.serial,
            now_ms=journal.now_ms,
            offset_ms=journal.offset_ms,
            seen=journal.suspended_at,
        )
        run: LenientRun = await self.function.dry_run(self._attempt, copy, journal.loaded)
        run.journal.store.allows_io = store.allows_io
        run._insertions.probe = self._insertions.probe
        return run

    async def _probe(self) -> Probe:
        run = await self._dry_run()
        run._is_probe = True
        if not run.journal.cancelling:
            run.journal.cancel_requests.clear()
        run._insertions.probe = Probe()
        finding = await run.play()
        reach = inf if finding.is_complete else run.replay.passed
        return Probe(frozenset(run.replay.unclaimed), reach, self.journal.seen)

    async def _look_ahead(self) -> Failure | None:
        """Tell whether a replay that has come to a step without a record would still claim the remaining records."""
        added = self.replay.added
        at_worst = self.replay.verdict(is_complete=True)
        finding = await find_out(self._dry_run)
        if not added <= finding.added:  # the dry run has not made the same calls, so it proves nothing
            return at_worst
        if finding.is_complete:
            self.replay.harmless |= finding.added
        return finding.failure

    async def play(self) -> Finding:
        """Take a dry run as far as it can go, and close it."""
        replay = self.replay
        error = None
        try:
            await self._advance_dry()
            error = self.root.exception() if self.root.done() and not self.root.cancelled() else None
            # Code that checks types without asking the object raises TypeError for an unknown result.
            is_complete = self._has_claimed_all and not (isinstance(error, TypeError) and replay.added)
        except RunStopped as stopped:
            if stopped.failure is not UNDECIDED:
                return Finding(stopped.failure, True, replay.added)
            is_complete = False
        finally:
            await self.close()
        verdict = replay.verdict(is_complete=is_complete)
        if verdict is None and is_complete and isinstance(error, Exception) and not replay.is_exhausted:
            problem = f"the replay went astray, and raised before the end of the journal:\n{Failure.of(error).error}"
            verdict = Failure(problem, is_final=True)
        unused = [record for record in replay.effects.values() if not record.is_inserted]
        return Finding(verdict, is_complete, replay.added, unused)

    async def _advance_dry(self) -> None:
        actions = self._actions
        rounds: Counter[int] = Counter()  # by the number of unclaimed records
        while True:
            await self._deliver_all()
            if self.replay.is_exhausted or self.is_finished:
                return
            rounds[len(self.replay.unclaimed)] += 1
            if self._is_probe and rounds[len(self.replay.unclaimed)] > PROBE_ROUNDS:
                raise RunStopped(UNDECIDED)
            self._start_actions()
            if actions.steps or actions.writes:
                await self._changed.wait()
            elif actions.due_ms:
                actions.advance_to(actions.due_ms)
            elif not (self.loop.is_busy or self.loop.branches.outside):
                self._suspension()  # raises if nothing can wake the run
                return
            elif self.loop.is_busy or not await self._is_changed_within(POLL_SECONDS):
                raise RunStopped(UNDECIDED)
