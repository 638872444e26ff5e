"""Drives *dry runs*, which try a workflow's changed code on a copy of a run's journal, without any effect.

A replayed call *claims* its *record*, the first entry that an earlier attempt wrote for it. A call without a record is
not carried out, but gets an invented entry. The `Finding` says whether the code still fits the journal.

A *probe* is a dry run that also skips the waits that new code has added, to see which records are claimed after them.

A dry run stops with `UNDECIDED` if it cannot tell how the code goes on, as when that uses an invented result.
"""

from collections import Counter
from math import inf
from typing import Final, final

from kvstore.pb.tasks_pb2 import TaskJournalResponse
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.errors import UNDECIDED, RunStopped
from kvstore.tasks.workflows.lenient.dry.evaluation import Finding
from kvstore.tasks.workflows.lenient.forecast import ProbeResult
from kvstore.tasks.workflows.lenient.run import LenientRun
from kvstore.tasks.workflows.lenient.scheduler import LenientScheduler
from kvstore.tasks.workflows.lenient.verdicts import find_divergence
from kvstore.tasks.workflows.run import POLL_SECONDS
from kvstore.tasks.workflows.store import DryStore

PROBE_ROUNDS: Final = 200  # a probe gives up after this many rounds of invented entries without a claim


async def dry_copy(run: LenientRun) -> LenientRun:
    """Return a new run on a copy of the journal, without the entries that were invented."""
    journal = run.journal
    store = journal.store
    last_real_number = store.last_real_number if isinstance(store, DryStore) else journal.last_number
    snapshot = TaskJournalResponse(
        entries=[entry for entry in journal.entries if entry.number <= last_real_number],
        serial=journal.serial,
        now_ms=journal.clock.now_ms(),
        offset_ms=journal.offset_ms,
        seen=journal.past.suspended_at,  # the newest entry that the run had seen at its last suspension
    )
    # The copy must decide as the original does. So it takes the same entries for those of earlier attempts, and
    # inherits the permission for I/O and the result of the last probe.
    copy: LenientRun = await run.function.dry_run(run.attempt, snapshot, journal.past.loaded_until)
    copy.journal.store.allows_io = store.allows_io
    copy.forecast.probe = run.forecast.probe
    return copy


async def probe(run: LenientRun) -> ProbeResult:
    """Find out which records the code still claims once its added calls have ended."""
    copy = await dry_copy(run)
    finding = await _ProbeScheduler(copy).play()
    certain_until = inf if finding.is_complete else copy.replay.position.cursor
    return ProbeResult(frozenset(copy.replay.unclaimed), certain_until, run.journal.last_number)


class DryScheduler(LenientScheduler):
    """Drives one dry run. Where a real run would be suspended, it skips the time or ends."""

    async def play(self) -> Finding:
        """Take the dry run as far as it can go, and close it."""
        try:
            await self._advance_past_records()
            # Closing the run cancels its function, so these must be read first.
            error = self._function_error()
            is_complete = self._is_done_claiming and not self._may_stem_from_invented_result(error)
        except RunStopped as stopped:
            if stopped.failure is not UNDECIDED:
                return Finding(stopped.failure, is_complete=True, added=self.replay.additions.identities)
            error = None
            is_complete = False
        finally:
            await self.run.close()
        return self._finding(error, is_complete=is_complete)

    async def _advance_past_records(self) -> None:
        """Replay until no record lies ahead, and skip the time of sleeps. Raises `RunStopped` if undecided."""
        actions = self.actions
        while True:
            await self.deliver_all()
            if self.replay.is_past_all_records or self.is_finished:
                return

            self._start_actions()
            if actions.is_any_running:
                await self.run.changed.wait()
            elif actions.next_due_ms():
                actions.advance_to(actions.next_due_ms())
            elif self._may_wake_without_entry:  # an asyncio task spins, or awaits a thread
                await self._await_thread()
            else:
                self._raise_if_deadlocked()
                return

    async def _await_thread(self) -> None:
        """Give a thread a moment to wake the function. Give up if none does, or if the function spins."""
        if self.run.loop.is_busy or not await self._wait_for_change(POLL_SECONDS):
            raise RunStopped(UNDECIDED)

    def _function_error(self) -> BaseException | None:
        task = self.run.root
        return task.exception() if task.done() and not task.cancelled() else None

    def _may_stem_from_invented_result(self, error: BaseException | None) -> bool:
        """Using an invented result normally stops the dry run, but a C function raises `TypeError` instead."""
        return isinstance(error, TypeError) and bool(self.replay.additions.identities)

    def _finding(self, error: BaseException | None, *, is_complete: bool) -> Finding:
        replay = self.replay
        failure = find_divergence(replay, is_complete=is_complete)
        if failure is None and is_complete:
            failure = self._failure_for_early_error(error)
        # An inserted record comes from another change of the code, which this worker may not have yet.
        unused = [record for record in replay.unclaimed_effects.records.values() if not record.is_inserted]
        return Finding(failure, is_complete, replay.additions.identities, unused)

    def _failure_for_early_error(self, error: BaseException | None) -> Failure | None:
        """Return a failure if the function has raised while records still lie ahead."""
        if not isinstance(error, Exception) or self.replay.is_past_all_records:
            return None
        problem = f"the replay went astray, and raised before the end of the journal:\n{Failure.of(error).error}"
        return Failure(problem, is_final=True)

    async def _probe(self) -> ProbeResult:
        return await probe(self.run)


@final
class _ProbeScheduler(DryScheduler):
    def __init__(self, run: LenientRun) -> None:
        super().__init__(run)
        # Each claim lowers the number of unclaimed records, and so starts a new count of rounds.
        self._rounds_by_unclaimed_count: Counter[int] = Counter()
        run.skips_added_waits = True
        run.forecast.probe = ProbeResult()  # the probe itself assumes that every record will be claimed
        if not run.journal.index.cancelling_at:
            run.journal.index.cancel_requests.clear()  # a pending cancellation would end the probe early

    def _start_actions(self) -> None:
        """Invent the next round of entries, unless the function seems to loop without claiming anything."""
        unclaimed_count = len(self.replay.unclaimed)
        self._rounds_by_unclaimed_count[unclaimed_count] += 1
        rounds_without_claim = self._rounds_by_unclaimed_count[unclaimed_count]
        if rounds_without_claim > PROBE_ROUNDS:
            raise RunStopped(UNDECIDED)
        super()._start_actions()

    async def _probe_or_adopt_sleep(self, _rank: float, /) -> bool:
        """Do nothing, because a probe must not start another probe."""
        return False

    def _refuse_cancellation_in_past(self) -> None:
        """Do nothing. Only the run that has started the probe may fail for a cancellation at an added wait."""
