"""Tests whether a step in a workflow's new code is a recorded step under a new name, or with new arguments.

    journal                   new code
    1  charge(7)              receipt = await step(bill, 7)
    2  ship("receipt-1")      await step(ship, receipt)

A *dry run*, which is a replay without effects, cannot know what `bill` returns. So it guesses that `bill` replaces
`charge`, and gives it that *record*. If the function later calls `charge` too, the guess is refuted.

A call's *identity* is a digest of its kind, name and arguments. A record is *unclaimed* until the replay has used it.
"""

from typing import final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.engine.replay import identity_of
from kvstore.tasks.workflows.journal.entries import Kind
from kvstore.tasks.workflows.lenient.operations import LenientOperation
from kvstore.tasks.workflows.lenient.replay import LenientReplay
from kvstore.tasks.workflows.lenient.verdicts import divergence_failure


@final
class Guesses:
    """Guesses that each step or child without a record replaces the next unclaimed record, and gives it that record."""

    def __init__(self, replay: LenientReplay) -> None:
        self._failures: dict[str, Failure] = {}  # by the replaced record's identity: the failure if the guess is right
        self.is_refuted = False  # a guess was wrong: in the example, the function calls `charge` after `bill`
        self._replay = replay

    @property
    def first_failure(self) -> Failure | None:
        return next(iter(self._failures.values()), None)

    def guess_key(self, operation: LenientOperation) -> str | None:
        """Return the key of the record that the operation may replace, or None. Notes the guess, or its refutation."""
        if operation.identity in self._failures:
            self.is_refuted = True
        if self.is_refuted or not self._is_new_effect(operation):
            return None

        record = self._next_record(operation)
        if record is None:
            return None
        recorded_kind = "child" if record.kind == Kind.CHILD else "step"
        if recorded_kind != operation.kind:
            return None
        self._failures[identity_of(record)] = divergence_failure(operation, record)
        return record.key

    def _is_new_effect(self, operation: LenientOperation) -> bool:
        """Whether this is a step or a child that no earlier attempt has begun or recorded."""
        if not operation.has_effect or self._replay.unrecorded.was_in_progress(operation):
            return False
        keys = self._replay.unclaimed_effects.records.keys()  # a key has the form IDENTITY.SUFFIX
        return not any(key.startswith(operation.identity) for key in keys)

    def _next_record(self, operation: LenientOperation) -> JournalEntry | None:
        """Return the next unclaimed record of a step or a child, preferably from the operation's branch."""
        records = self._replay.unclaimed_effects.records.values()
        last_replayed = self._replay.position.last_record
        # An *inserted* record comes from another change of the code, which this worker may not have yet.
        ahead = [record for record in records if record.number > last_replayed and not record.is_inserted]
        for record in ahead:
            if record.branch == operation.branch.id:
                return record
        return ahead[0] if ahead else None
