"""Dry runs, which replay a journal without any effect, to see whether the function still claims its records.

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
from kvstore.tasks.workflows.lenient.verdicts import astray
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
        self.verdicts: dict[str, Failure] = {}  # by the identity of the record: the verdict if the guess is right
        self.is_refuted = False  # the function has called a step that a guess took for replaced
        self._replay = replay
        replay.guess_key = self._guess

    def _guess(self, operation: LenientOperation) -> str | None:
        """Return the key of the record that the operation may replace, or None. Notes the guess, or its refutation."""
        if operation.identity in self.verdicts:
            self.is_refuted = True
        if self.is_refuted or not self._is_new_effect(operation):
            return None

        record = self._next_record(operation)
        if record is None:
            return None
        recorded_kind = "child" if record.kind == Kind.CHILD else "step"
        if recorded_kind != operation.kind:
            return None
        self.verdicts[identity_of(record)] = astray(operation, record)
        return record.key

    def _is_new_effect(self, operation: LenientOperation) -> bool:
        if not operation.has_effect or self._replay.was_in_progress(operation):
            return False
        return not any(key.startswith(operation.identity) for key in self._replay.unclaimed_effects)

    def _next_record(self, operation: LenientOperation) -> JournalEntry | None:
        """Return the next unclaimed record of a step or a child, preferably from the operation's branch."""
        records = self._replay.unclaimed_effects.values()
        ahead = [record for record in records if record.number > self._replay.last_record and not record.is_inserted]
        for record in ahead:
            if record.branch == operation.branch.id:
                return record
        return ahead[0] if ahead else None


class Finding(NamedTuple):
    """The result of a dry run."""

    failure: Failure | None  # why a real attempt would stop
    is_complete: bool  # the dry run has come to the end of the journal
    added: set[str]  # the identities of the steps and children without a record that came before unclaimed records
    unused: Sequence[JournalEntry] = ()  # the unclaimed records of steps and children


class DryRun(Protocol):
    journal: Journal
    replay: LenientReplay

    async def play(self) -> Finding: ...


async def evaluate_code(start: Callable[[], Awaitable[DryRun]]) -> Finding:
    """Do a dry run, and a second one with guesses if that is undecided. `start` returns a new run on a `DryStore`."""
    run = await start()
    finding = await run.play()
    if run.replay.reversed_race is not None:
        # The new code changes the winner of a past race, which no guess about the added steps can refute.
        return finding
    if finding.is_complete or not finding.added:
        return finding
    if finding.failure is not None and finding.failure.is_released:  # an unknown patch, which needs newer code
        return finding

    run = await start()
    # A guess gives a step the result of another one, which must not lead to real I/O.
    run.journal.store.allows_io = False
    guesses = Guesses(run.replay)
    await run.play()
    if guesses.is_refuted:
        return finding._replace(failure=None)
    if guesses.verdicts and run.replay.is_past_all_records:  # the rest of the journal fits the guesses
        return finding._replace(failure=next(iter(guesses.verdicts.values())))
    return finding
