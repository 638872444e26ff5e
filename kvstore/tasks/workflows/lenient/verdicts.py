"""Decides whether a replay with changed code *diverges*: whether it would repeat an effect or reverse a race.

A replayed call claims its record in the journal. A step that finds no record although further records lie ahead is an
*addition*. Either new code has really added it, or it replaces a recorded step and would repeat its effect. The
difference is whether the replay still claims the records that come next. With the journal `reserve, charge, ship`:

    reserve, audit, charge, ship    all records are claimed, so `audit` was added
    reserve, bill, ship             `charge` stays unclaimed where `bill` is called, so the replay diverges

Code that skips a recorded call reaches its next calls earlier than the old code did, and may win a race that it had
lost. So a replay also diverges if it cancels an operation that had ended, such as a timeout that had fired.

Error messages say that a diverging replay "went astray".
"""

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.entries import EFFECTS
from kvstore.tasks.workflows.lenient.additions import reserves_name
from kvstore.tasks.workflows.lenient.operations import LenientOperation
from kvstore.tasks.workflows.lenient.replay import LenientReplay
from kvstore.tasks.workflows.replay import describe, unknown_patch, went_astray


def verdict_on(replay: LenientReplay, *, is_complete: bool) -> Failure | None:
    """Return why the attempt must not go on, or None.

    is_complete: the replay will claim no further records. Otherwise, only the records that are next count.
    """
    if not replay.unclaimed:
        return None
    if replay.races.suspected_reversal is not None:
        return replay.races.suspected_reversal

    # An unclaimed patch that was True shows that the run has taken a path which this worker's code lacks.
    next_number = replay.next_unclaimed(replay.position.last_record)
    for patch in replay.unclaimed_patches.values():
        if is_complete or patch.number <= next_number:
            return unknown_patch(patch)

    for operation in replay.additions.operations:
        record = _replaced_record(replay, operation, is_complete=is_complete)
        if record is not None:
            return astray(operation, record)
    return None


def _replaced_record(replay: LenientReplay, operation: LenientOperation, *, is_complete: bool) -> JournalEntry | None:
    """Return the unclaimed record that an added step or child would repeat, or whose place it would take."""
    if operation.has_record:
        return None
    records = replay.unclaimed_effects.records
    if operation.is_handling_error and is_complete:
        records = replay.unclaimed  # compensation must not replace a sleep or a wait either
    for record in records.values():
        if _repeats(operation, record):
            return record
        if is_complete and _displaces(operation, record):
            return record
    return None


def _repeats(operation: LenientOperation, record: JournalEntry) -> bool:
    """Whether the operation would call the function of an unclaimed record a second time."""
    if record.name != operation.name or record.kind not in EFFECTS:
        return False
    return record.number > operation.previous_record or reserves_name(record)


def _displaces(operation: LenientOperation, record: JournalEntry) -> bool:
    """Whether the record lies between the recorded calls that precede and follow the added operation."""
    if record.is_inserted:  # during a deploy, the older code does not come to the steps that the newer has inserted
        return False
    return operation.previous_record < record.number < operation.next_record


def astray(operation: LenientOperation, entry: JournalEntry) -> Failure:
    """Return the failure for an operation that is called where the journal has this entry."""
    how = " with other arguments" if entry.name == operation.name else ""
    why = f" to handle {operation.handled_error:.200}" if operation.handled_error else ""
    call = f"it calls the {operation.kind} {operation.name}{why}"
    return went_astray(
        operation.site.line, f"{call}, but entry {entry.number} of the journal is {describe(entry)}{how}"
    )
