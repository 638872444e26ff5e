"""Dry runs, which replay a journal without any effect, to see whether the function still claims its records.

An operation without a record gets an entry that exists only in memory. The result of such a step is unknown, so the dry
run ends undecided when that result would steer the function.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple, NoReturn, final

from kvstore.common.transactions import AnyTxn
from kvstore.pb.tasks_pb2 import Checkpoint, JournalEntry, Task, TaskCompleteResponse, TaskJournalResponse
from kvstore.tasks.attempt.outcome import Failure
from kvstore.tasks.change import Attempt
from kvstore.tasks.workflows.errors import UNDECIDED, RunStopped
from kvstore.tasks.workflows.identity import Placeholder
from kvstore.tasks.workflows.run import Run
from kvstore.tasks.workflows.store import Store

INVENTED_MAX: Final = 10_000
_ARITHMETIC: Final = ("add", "sub", "mul", "truediv", "floordiv", "mod")
# The special methods of an unknown result that lead to another unknown value, and those that could steer the function.
_DERIVING: Final = (
    "getattr",
    "getitem",
    "call",
    "neg",
    "abs",
    "round",
    *_ARITHMETIC,
    *[f"r{one}" for one in _ARITHMETIC],
)
_STEERING: Final = (
    "bool",
    "eq",
    "ne",
    "lt",
    "le",
    "gt",
    "ge",
    "hash",
    "len",
    "iter",
    "contains",
    "int",
    "float",
    "index",
)


@final
class DryStore(Store):
    is_dry = True

    def __init__(self, attempt: Attempt, journal: TaskJournalResponse) -> None:
        super().__init__(attempt)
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
        return TaskCompleteResponse(completed=True, number=self._last, time_ms=self._journal.now_ms)

    async def cancel_child(self, id_: str) -> None:
        pass

    async def resume_child(self, id_: str) -> None:
        pass


def is_invented(run: Run, entry: JournalEntry) -> bool:
    store = run.journal.store
    return isinstance(store, DryStore) and entry.number > store.last_real


@final
class Unknown(Placeholder):
    """The result of a step that a dry run has not called. Once it is used, steps claim their records by name alone."""

    def __init__(self, run: Run) -> None:
        self.__run, run.replay.has_unknown_results = run, True

    def __format__(self, _: str = "") -> str:
        self.__run.replay.matches_by_name = True
        return "unknown"

    __str__ = __repr__ = __format__

    def _derive(self, *_: object, **__: object) -> "Unknown":
        self.__run.replay.matches_by_name = True
        return self

    def _steer(self, *_: object) -> NoReturn:
        raise self.__run.stop(UNDECIDED)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """`isinstance` and `match` ask for this. They may do so in code that cannot pass an exception on."""
        self.__run.stop(UNDECIDED)
        return Unknown


for _name in _DERIVING + _STEERING:
    setattr(Unknown, f"__{_name}__", Unknown._derive if _name in _DERIVING else Unknown._steer)


class Finding(NamedTuple):
    failure: Failure | None  # why a real attempt would stop
    is_complete: bool  # the dry run has come to the end of the journal
    added: set[str]  # as in `Replay`
    is_exact: bool = False  # it is complete, and no unknown result was used


async def play(run: Run) -> Finding:

    async def unused() -> None:
        raise AssertionError("a dry run does not look ahead")

    error: BaseException | None = None
    try:
        await run.advance(unused)
        error = run.root.exception() if run.root.done() and not run.root.cancelled() else None
        is_doubtful = isinstance(error, TypeError) or (error is not None and run.replay.matches_by_name)
        is_complete = run.has_claimed_all and not (is_doubtful and run.replay.has_unknown_results)
    except RunStopped as stopped:
        if stopped.failure is not UNDECIDED:
            return Finding(stopped.failure, True, run.replay.added)
        is_complete = False
    finally:
        await run.close()
    verdict = run.replay.verdict(is_complete=is_complete)
    if verdict is None and is_complete and isinstance(error, Exception) and not run.replay.is_exhausted:
        verdict = Failure(
            f"the replay went astray, and raised before the end of the journal:\n{Failure.of(error).error}",
            is_final=True,
        )
    return Finding(verdict, is_complete, run.replay.added, is_complete and not run.replay.matches_by_name)
