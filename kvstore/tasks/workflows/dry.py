"""Dry runs, which replay a journal without any effect, to see whether the function still claims its records.

An operation without a record gets an entry that exists only in memory. The result of such a step is unknown, so the dry
run ends undecided when the function uses it. A second dry run then guesses that the step is a recorded one under a new
name or with new arguments. If the rest of the journal fits that guess, the step would repeat an effect.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple, NoReturn, final

from kvstore.common.transactions import AnyTxn
from kvstore.pb.tasks_pb2 import Checkpoint, JournalEntry, Task, TaskCompleteResponse, TaskJournalResponse
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.change import Attempt
from kvstore.tasks.workflows.errors import UNDECIDED, RunStopped
from kvstore.tasks.workflows.journal import Kind
from kvstore.tasks.workflows.replay import Operation, Replay, astray
from kvstore.tasks.workflows.run import Run
from kvstore.tasks.workflows.store import Store

INVENTED_MAX: Final = 10_000
_USES: Final = (  # the special methods of an unknown result
    "getattr getitem call format str repr bool eq ne lt le gt ge hash len iter contains int float index neg abs round "
    "add sub mul truediv floordiv mod radd rsub rmul rtruediv rfloordiv rmod"
)


@final
class DryStore(Store):
    is_dry = True

    def __init__(self, attempt: Attempt, journal: TaskJournalResponse, *, repeats_io: bool) -> None:
        """repeats_io: do the function's I/O outside steps, as every replay does, until something has been invented."""
        super().__init__(attempt)
        self.allows_io = repeats_io
        self.is_stopping, self.clock = bool, float  # it never stops, and its clock stands still
        self._journal = journal
        self.last_real = self._last = journal.entries[-1].number if journal.entries else 0

    async def read(self, after: int) -> TaskJournalResponse:
        journal = self._journal
        return TaskJournalResponse(serial=journal.serial, offset_ms=journal.offset_ms) if after else journal

    async def write(self, checkpoint: Checkpoint, txn: AnyTxn | None, tasks: Sequence[Task]) -> TaskCompleteResponse:
        if self._last - self.last_real >= INVENTED_MAX:
            raise RunStopped(UNDECIDED)
        self._last += checkpoint.HasField("entry")
        self.allows_io = False
        return TaskCompleteResponse(completed=True, number=self._last, time_ms=self._journal.now_ms)

    async def cancel_child(self, id_: str) -> None:
        pass

    async def resume_child(self, id_: str) -> None:
        pass


def is_invented(run: Run, entry: JournalEntry) -> bool:
    store = run.journal.store
    return isinstance(store, DryStore) and entry.number > store.last_real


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

    def __init__(self, replay: Replay) -> None:
        self.made: dict[str, Failure] = {}  # by the identity of the record: the verdict if the guess is right
        self.is_refuted = False  # the function has come to the step of such a record after all
        self._replay, replay.guess = replay, self._guess

    def _guess(self, operation: Operation) -> str | None:
        effects, position = self._replay.effects, self._replay.position
        self.is_refuted |= operation.identity in self.made
        if self.is_refuted or not operation.has_effect or any(key.startswith(operation.identity) for key in effects):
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
    added: set[str]  # as in `Replay`
    unused: Sequence[JournalEntry] = ()  # the unclaimed records of steps and children


async def find_out(start: Callable[[], Awaitable[Run]]) -> Finding:
    """start: returns a new run on a `DryStore`."""
    found = await _play(await start())
    if found.is_complete or not found.added or (found.failure and found.failure.is_released):
        return found
    run = await start()
    run.journal.store.allows_io = False
    guesses = Guesses(run.replay)
    await _play(run)
    if guesses.is_refuted:
        return found._replace(failure=None)
    if guesses.made and run.replay.is_exhausted:
        return found._replace(failure=next(iter(guesses.made.values())))
    return found


async def _play(run: Run) -> Finding:
    async def unused() -> None:
        raise AssertionError("a dry run does not look ahead")

    replay, error = run.replay, None
    try:
        await run.advance(unused)
        error = run.root.exception() if run.root.done() and not run.root.cancelled() else None
        # Code that checks types without asking the object raises TypeError for an unknown result.
        is_complete = run.has_claimed_all and not (isinstance(error, TypeError) and replay.added)
    except RunStopped as stopped:
        if stopped.failure is not UNDECIDED:
            return Finding(stopped.failure, True, replay.added)
        is_complete = False
    finally:
        await run.close()
    verdict = replay.verdict(is_complete=is_complete)
    if verdict is None and is_complete and isinstance(error, Exception) and not replay.is_exhausted:
        problem = f"the replay went astray, and raised before the end of the journal:\n{Failure.of(error).error}"
        verdict = Failure(problem, is_final=True)
    return Finding(verdict, is_complete, replay.added, [one for one in replay.effects.values() if not one.is_inserted])
