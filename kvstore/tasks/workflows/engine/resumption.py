"""Decides how much of its past a run must repeat after it has failed and was resumed.

    try:
        await step(reserve)    # entry 1
        await step(charge)     # entry 2, an error
    except Exception:
        await sleep(5)         # entries 3 and 4
        await step(release)    # entry 5
        raise                  # entry 6, FAILED

The resumed run must call `reserve` as before, and tries `charge` again. It need not make the handler's calls, which are
its *compensation*. A call's *record* is its first entry, whose *stamp* says when and in what state the call was made.

The *failure* begins with the error, at entry 2, and the run *ends* at entry 6. A stamp has two entry numbers:
`called_after` is the newest entry received before the call, and `taken_after` the newest when the state was noted.
"""

from typing import Final, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows.engine.stamps import Stamp, has_stamp
from kvstore.tasks.workflows.journal.entries import BEGINNINGS, EFFECTS, Kind
from kvstore.tasks.workflows.journal.journal import Journal

_ROOT_BRANCH: Final = 0  # a branch is an asyncio task of the run, and this is the id of the function's own


@final
class Resumption:
    """Examines the newly loaded entries. For a run that was never resumed, every record and stamp counts."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._entries = journal.past.newly_loaded
        self._rewinds = journal.rewinds  # knows which entries the resumption has undone
        self._compensation = self._compensation_numbers()
        self._same_states_until = self._find_same_states_until()

    def required_records(self) -> list[JournalEntry]:
        """Return the records of the calls that the replay must make, in the journal's order."""
        finished_late = [entry for entry in self._entries if self._was_running_at_failure(entry)]
        records = self._journal.past.records_to_claim + finished_late
        records.sort(key=lambda record: record.number)
        return [record for record in records if record.number not in self._compensation]

    def is_stamp_valid(self, stamp: Stamp, entry_number: int) -> bool:
        """Whether the replay will still pass through the state that an entry's stamp describes."""
        is_after_resume = entry_number > self._rewinds.last_resume_number
        return is_after_resume or stamp.taken_after < self._same_states_until

    def _was_running_at_failure(self, entry: JournalEntry) -> bool:
        """Whether a step or a child was called before the run's failure, and got its record after it.

        A resumed run must make such a call, or it might repeat the effect.
        """
        journal = self._journal
        if entry.kind not in EFFECTS:  # neither a step nor a child
            return False
        is_record = journal.index.first_number_by_key.get(entry.key) == entry.number
        if not is_record or not has_stamp(entry):
            return False

        stamp = Stamp.of(entry)
        failed_at = journal.rewinds.failure_start_by_entry.get(entry.number, 0)  # 0 if it follows no failure
        return not stamp.is_handling_error and stamp.called_after < failed_at

    def _compensation_numbers(self) -> set[int]:
        """Return the numbers of the records that have handled a failure: 3 and 5 in the example."""
        entries = [entry for entry in self._entries if entry.number < self._rewinds.last_resume_number]
        keys_since_failure = {entry.key for entry in entries if entry.number in self._rewinds.failure_start_by_entry}
        numbers = set()
        for entry in _handler_calls_before_ends(entries):
            # A step or a child from before the failure stays required, or the run might repeat its effect.
            stays_required = entry.kind in EFFECTS and entry.key not in keys_since_failure
            if not stays_required:
                numbers.add(entry.number)
        return numbers

    def _find_same_states_until(self) -> int:
        """Return the entry number before which the run passes through the same states as before its failure.

        In the example this is 1, since `charge`, the first call that is undone, was made after entry 1.
        """
        rewinds = self._rewinds
        followed_failure = rewinds.failure_start_by_entry.keys()  # entries 2 to 6
        retried_errors = rewinds.forgotten  # entry 2
        undone_numbers = {*retried_errors, *followed_failure, *self._compensation}

        first_number = min([rewinds.last_resume_number, *undone_numbers])
        for entry in self._entries:
            is_replaced_by_rerun = entry.key in rewinds.discarded_keys  # a client has rerun the run from a step
            is_undone = entry.number in undone_numbers or is_replaced_by_rerun
            if is_undone and _belongs_to_call(entry):  # the state differs from the moment of the call on
                first_number = min(first_number, Stamp.of(entry).called_after)
        return first_number


def _handler_calls_before_ends(entries: list[JournalEntry]) -> list[JournalEntry]:
    """Return the entries of calls in exception handlers, unless ordinary work went on before the run ended."""
    calls: list[JournalEntry] = []
    candidates_by_branch: dict[int, list[JournalEntry]] = {}
    for entry in entries:
        if entry.kind == Kind.FAILED:
            for candidates in candidates_by_branch.values():
                calls += candidates
            candidates_by_branch.clear()
        elif entry.kind in BEGINNINGS and _belongs_to_call(entry):  # a kind with which a call begins
            if Stamp.of(entry).is_handling_error:
                candidates_by_branch.setdefault(entry.branch, []).append(entry)
            elif entry.branch == _ROOT_BRANCH:  # the whole run has recovered
                candidates_by_branch.clear()
            else:  # this branch has recovered
                candidates_by_branch.pop(entry.branch, None)
    return calls


def _belongs_to_call(entry: JournalEntry) -> bool:
    return entry.call != 0  # the hash of the call
