"""Dry runs, which replay a journal without any effect, to see whether the function still claims its records.

An operation without a record gets an entry that exists only in memory. The result of such a step is unknown, so the dry
run ends undecided when the function uses it. A second dry run then guesses that the step is a recorded one under a new
name or with new arguments. If the rest of the journal fits that guess, the step would repeat an effect.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple, NoReturn, Protocol, final

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.workflows.errors import UNDECIDED
from kvstore.tasks.workflows.journal import Journal, Kind
from kvstore.tasks.workflows.lenient.replay import LenientOperation, LenientReplay, astray
from kvstore.tasks.workflows.run import Run

_USES: Final = (  # the special methods of an unknown result
    "getattr getitem call format str repr bool eq ne lt le gt ge hash len iter contains int float index neg abs round "
    "add sub mul truediv floordiv mod radd rsub rmul rtruediv rfloordiv rmod"
)


@final
class Unknown:
    """The result of a step or a child that a dry run has not started."""

    def __init__(self, run: Run) -> None:
        self.__run = run

    def _use(self, *_: object, **__: object) -> NoReturn:
        raise self.__run.stop(UNDECIDED)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """`isinstance` and `match` ask for this. They may do so in code that cannot pass an exception on."""
        self.__run.stop(UNDECIDED)
        return Unknown


for _name in _USES.split():
    setattr(Unknown, f"__{_name}__", Unknown._use)


@final
class Guesses:
    """Gives each step or child without a record the next unclaimed one."""

    def __init__(self, replay: LenientReplay) -> None:
        self.made: dict[str, Failure] = {}  # by the identity of the record: the verdict if the guess is right
        self.is_refuted = False  # the function has come to the step of such a record after all
        self._replay, replay.guess = replay, self._guess

    def _guess(self, operation: LenientOperation) -> str | None:
        effects = self._replay.effects
        position = self._replay.position
        self.is_refuted |= operation.identity in self.made
        if self.is_refuted or not operation.has_effect or any(key.startswith(operation.identity) for key in effects):
            return None
        if self._replay.was_in_progress(operation):
            return None
        left = [one for one in effects.values() if one.number > position and not one.is_inserted]
        found = min(left, key=lambda one: one.branch != operation.branch.id, default=None)
        if found is None or (found.kind == Kind.CHILD) != (operation.kind == "child"):
            return None
        self.made[found.key.rpartition(".")[0]] = astray(operation, found)
        return found.key


class Finding(NamedTuple):
    failure: Failure | None  # why a real attempt would stop
    is_complete: bool  # the dry run has come to the end of the journal
    added: set[str]  # as in `LenientReplay`
    unused: Sequence[JournalEntry] = ()  # the unclaimed records of steps and children


class DryRun(Protocol):
    journal: Journal
    replay: LenientReplay

    async def play(self) -> Finding: ...


async def find_out(start: Callable[[], Awaitable[DryRun]]) -> Finding:
    """start: returns a new run on a `DryStore`."""
    run = await start()
    found = await run.play()
    if run.replay.reversal is not None:  # a guess about the added steps cannot refute that
        return found
    if found.is_complete or not found.added or (found.failure and found.failure.is_released):
        return found
    run = await start()
    run.journal.store.allows_io = False
    guesses = Guesses(run.replay)
    await run.play()
    if guesses.is_refuted:
        return found._replace(failure=None)
    if guesses.made and run.replay.is_exhausted:
        return found._replace(failure=next(iter(guesses.made.values())))
    return found
