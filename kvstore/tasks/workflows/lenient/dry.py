"""Dry runs, which replay a workflow's journal without any effect, to see whether changed code still fits it.

An *operation* is a call of a step, a child, a sleep or a wait, and its *identity* is a digest of its kind, name and
arguments. In a replay, it *claims* its *record*: the first entry that an earlier attempt wrote for it.

An operation without a record gets an entry that exists only in memory. The result of such a step is unknown, so the dry
run ends undecided when the function uses it. A second dry run then guesses that the step is a recorded one under a new
name or with new arguments. If the rest of the journal fits that guess, the step would repeat an effect.

For example, the journal has `charge(7)` and `ship("receipt-1")`, and new code calls `ship(bill(7))`. The first dry run
cannot know what `bill` returns. The second gives it the result of `charge`. The function then claims the record of
`ship`, and never calls `charge`. So `bill` is taken for `charge` under a new name, and must not run.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple, NoReturn, Protocol, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.entries import Kind
from kvstore.tasks.workflows.errors import UNDECIDED
from kvstore.tasks.workflows.journal import Journal
from kvstore.tasks.workflows.lenient.operations import LenientOperation
from kvstore.tasks.workflows.lenient.replay import LenientReplay
from kvstore.tasks.workflows.lenient.verdicts import divergence_failure
from kvstore.tasks.workflows.replay import identity_of
from kvstore.tasks.workflows.run import Run

_SPECIAL_METHODS: Final = (  # the special methods of an unknown result
    "getattr getitem call format str repr bool eq ne lt le gt ge hash len iter contains int float index neg abs round "
    "add sub mul truediv floordiv mod radd rsub rmul rtruediv rfloordiv rmod"
)


@final
class Unknown:
    """The result of a step or a child that a dry run has not started. Any use of it ends that run undecided."""

    def __init__(self, run: Run) -> None:
        self.__run = run

    def _use(self, *_: object, **__: object) -> NoReturn:
        raise self.__run.stop(UNDECIDED)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Stop the run without raising. `isinstance` and `match` read this in code that may swallow exceptions."""
        self.__run.stop(UNDECIDED)
        return Unknown


for _name in _SPECIAL_METHODS.split():
    setattr(Unknown, f"__{_name}__", Unknown._use)


@final
class Guesses:
    """Guesses that each step or child without a record replaces the next unclaimed record, and gives it that record."""

    def __init__(self, replay: LenientReplay) -> None:
        self._verdicts: dict[str, Failure] = {}  # by the replaced record's identity: the failure if the guess is right
        self.is_refuted = False  # a guess was wrong: in the example, the function calls `charge` after `bill`
        self._replay = replay

    @property
    def first_verdict(self) -> Failure | None:
        return next(iter(self._verdicts.values()), None)

    def guess_key(self, operation: LenientOperation) -> str | None:
        """Return the key of the record that the operation may replace, or None. Notes the guess, or its refutation."""
        if operation.identity in self._verdicts:
            self.is_refuted = True
        if self.is_refuted or not self._is_new_effect(operation):
            return None

        record = self._next_record(operation)
        if record is None:
            return None
        recorded_kind = "child" if record.kind == Kind.CHILD else "step"
        if recorded_kind != operation.kind:
            return None
        self._verdicts[identity_of(record)] = divergence_failure(operation, record)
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


class Finding(NamedTuple):
    """The result of a dry run."""

    failure: Failure | None  # why a real attempt would stop
    is_complete: bool  # the dry run has come to the end of the journal
    added: set[str]  # the identities of the new steps and children that may replace a record, like `bill`
    unused: Sequence[JournalEntry] = ()  # the unclaimed records of steps and children


class DryRun(Protocol):
    journal: Journal
    replay: LenientReplay

    async def play(self) -> Finding: ...


async def evaluate_code(start: Callable[[], Awaitable[DryRun]]) -> Finding:
    """Do a dry run, and a second one with guesses if that is undecided. `start` returns a new run on a `DryStore`."""
    run = await start()
    finding = await run.play()
    if not _needs_guesses(finding, run.replay):
        return finding

    run = await start()
    # A guess gives a step the result of another one, which must not lead to real I/O.
    run.journal.store.allows_io = False
    guesses = Guesses(run.replay)
    run.replay.guess_key = guesses.guess_key
    await run.play()
    if guesses.is_refuted:  # the function still makes the recorded call, so the new step does not replace it
        return finding._replace(failure=None)
    if guesses.first_verdict is not None and run.replay.is_past_all_records:  # the rest of the journal fits
        return finding._replace(failure=guesses.first_verdict)
    return finding


def _needs_guesses(finding: Finding, replay: LenientReplay) -> bool:
    """Whether a dry run has stopped early after new steps, and a guess about them could change its finding."""
    if finding.is_complete or not finding.added:
        return False
    changes_winner_of_race = replay.races.suspected_reversal is not None
    is_left_to_newer_worker = finding.failure is not None and finding.failure.is_released
    return not changes_winner_of_race and not is_left_to_newer_worker
