"""Decides whether a replay with changed code *diverges*: whether it would repeat an effect or reverse a race.

A replayed call claims its record in the journal. A step that finds no record although further records lie ahead is an
*addition*. Either new code has really added it, or it replaces a recorded step and would repeat its effect. The
difference is whether the replay still claims the records that come next. With the journal `reserve, charge, ship`:

    reserve, audit, charge, ship    all records are claimed, so `audit` was added
    reserve, bill, ship             `charge` stays unclaimed where `bill` is called, so the replay diverges

Code that skips a recorded call reaches its next calls earlier than the old code did, and may win a race that it had
lost. So a replay also diverges if it cancels an operation that had ended, such as a timeout that had fired.

Steps and children are *effects*. Error messages say that a diverging replay "went astray".
"""

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.engine.replay import describe, unknown_patch, went_astray
from kvstore.tasks.workflows.journal.entries import EFFECTS
from kvstore.tasks.workflows.lenient.additions import reserves_name
from kvstore.tasks.workflows.lenient.operations import LenientOperation
from kvstore.tasks.workflows.lenient.replay import LenientReplay


def find_divergence(replay: LenientReplay, *, is_complete: bool) -> Failure | None:
    """Return why the attempt must not go on, or None.

    is_complete: the replay will claim no further records. If false, it has stopped midway, so a record further
        ahead may yet be claimed.
    """
    if not replay.unclaimed:
        return None
    race_failure = replay.races.suspected_reversal
    if race_failure is not None:
        return race_failure

    # An unclaimed patch means that the run took the new path of an `if await patched(name)` that this code lacks. A
    # replay that has stopped midway shows that only for the patches up to its next record.
    next_number = replay.next_unclaimed(replay.position.last_record)
    for patch in replay.unclaimed_patches.values():
        if is_complete or patch.number <= next_number:
            return unknown_patch(patch)

    for operation in replay.additions.operations:
        record = _replaced_record(replay, operation, is_complete=is_complete)
        if record is not None:
            return divergence_failure(operation, record)
    return None


def _replaced_record(replay: LenientReplay, operation: LenientOperation, *, is_complete: bool) -> JournalEntry | None:
    """Return the unclaimed record that an added step or child would repeat, or whose place it would take."""
    if operation.has_record:  # it had only moved to another asyncio task, and has found its record since
        return None
    records = replay.unclaimed_effects.records
    if operation.is_handling_error and is_complete:
        # The replay may have raised where the old code went on, so even a skipped sleep or wait counts.
        records = replay.unclaimed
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
    lies_ahead = record.number > operation.previous_record_number  # the same call may have got other arguments
    may_have_moved = reserves_name(record)  # the replay has skipped the recorded call, and may be making it now
    return lies_ahead or may_have_moved


def _displaces(operation: LenientOperation, record: JournalEntry) -> bool:
    """Whether the record lies between the recorded calls that precede and follow the added operation."""
    if record.is_inserted:  # newer code has added that step, so a worker with older code rightly skips it
        return False
    return operation.previous_record_number < record.number < operation.next_record_number


def divergence_failure(operation: LenientOperation, record: JournalEntry) -> Failure:
    """Return the failure for an operation that is called where the journal has this record."""
    arguments_clause = " with other arguments" if record.name == operation.name else ""
    handler_clause = f" to handle {operation.handled_error:.200}" if operation.handled_error else ""
    call = f"it calls the {operation.kind} {operation.name}{handler_clause}"
    return went_astray(
        operation.site.line, f"{call}, but entry {record.number} of the journal is {describe(record)}{arguments_clause}"
    )
