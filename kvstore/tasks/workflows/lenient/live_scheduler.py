"""Drives a real attempt of a run whose code may have changed, and stops it before it would repeat an effect.

A replayed call *claims* its *record*, the first journal entry that an earlier attempt wrote for it. Suppose that the
journal has `reserve, charge`, and new code calls `bill` after `reserve`. Before `bill` starts, a *dry run* replays the
code without any effect. If that still claims `charge`, then `bill` was added, and may run. If not, `bill` would charge
a second time: the replay *diverges*, and the run fails.
"""

from typing import Final, final

from kvstore.client.logs import Logger
from kvstore.pb.tasks_pb2 import Suspension
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.engine.replay import describe
from kvstore.tasks.workflows.errors import RunStopped
from kvstore.tasks.workflows.journal.entries import EFFECTS
from kvstore.tasks.workflows.lenient.dry.evaluation import evaluate_code
from kvstore.tasks.workflows.lenient.dry.scheduler import DryScheduler, dry_copy, probe
from kvstore.tasks.workflows.lenient.forecast import ProbeResult
from kvstore.tasks.workflows.lenient.scheduler import LenientScheduler
from kvstore.tasks.workflows.lenient.verdicts import find_divergence

log = Logger(__name__)

NAMES_MAX: Final = 10  # the maximum number of step names in a log line


@final
class LiveScheduler(LenientScheduler):
    async def advance(self) -> Suspension | None:
        """Run the function until it finishes or can be suspended. Then check the records that it has not claimed."""
        suspension = await super().advance()
        if self.replay.unclaimed and self._is_done_claiming:
            failure = find_divergence(self.replay, is_complete=True)
            if failure is not None:
                raise RunStopped(failure)
            self._log_unused_records(is_finished=suspension is None)

        if suspension is None:
            # The function has ended. Its timeline names the steps that a cancellation has kept from running.
            self.run.closing_note = self.run.cancellation.report_skipped(self.run.admission.refused)
        elif self._is_leaving_steps_to_next_worker:
            # Report less progress, so that the next worker does not take the unstarted steps for new code.
            suspension.seen = self.run.stamper.handover_position()
        return suspension

    async def deliver_all(self) -> None:
        """Deliver all entries. If the replay diverges, raise `RunStopped` before any step or write starts."""
        while True:  # entries may arrive during a dry run, so deliver again after each verdict
            await super().deliver_all()
            if not self._needs_verdict():
                return
            self.replay.is_verdict_due = False
            # First assume the worst case, in which no further record is claimed. A dry run is needed only if the replay
            # would diverge in that case.
            may_diverge = find_divergence(self.replay, is_complete=True) is not None
            if may_diverge:
                failure = await self._look_ahead()
                if failure is not None:
                    raise RunStopped(failure)

    def _needs_verdict(self) -> bool:
        """Whether the replay is about to have an effect, and needs a *verdict* first: does it diverge?"""
        if not self.replay.is_verdict_due:  # nothing has changed since the last verdict
            return False
        if self.actions.steps.ready or self.actions.writes.ready:
            return True
        return self.run.cancellation.is_pending

    async def _look_ahead(self) -> Failure | None:
        """Try the added steps in a dry run. Return the failure if they replace records, or else None."""
        added = self.replay.additions.identities
        at_worst = find_divergence(self.replay, is_complete=True)
        finding = await evaluate_code(self._start_dry_run)
        if not added.issubset(finding.added):  # the dry run has not made the same calls, so it proves nothing
            return at_worst
        if finding.is_complete:
            self.replay.additions.harmless_identities |= finding.added  # these calls need no further dry run
        return finding.failure

    async def _start_dry_run(self) -> DryScheduler:
        return DryScheduler(await dry_copy(self.run))

    async def _probe(self) -> ProbeResult:
        """Find out, in a dry run that skips added waits, which records the code still claims."""
        return await probe(self.run)

    def _log_unused_records(self, *, is_finished: bool) -> None:
        """Log the recorded steps that the code no longer calls, and the new steps. A renamed step may be in both."""
        journal = self.journal
        # During a deploy, a worker with older code skips the steps that newer code has inserted.
        unused = {
            describe(record)
            for record in self.replay.unclaimed_effects.records.values()
            if is_finished or not record.is_inserted
        }
        if not unused:
            return

        # A step is new if this attempt has run it, or if an earlier one has inserted it before recorded steps.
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
