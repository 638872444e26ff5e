"""The suspended runs that a worker keeps in memory, so that waking one does not cost a whole replay."""

from collections import OrderedDict
from typing import Final, final

from kvstore.tasks.workflows.run import Run

ENTRIES_MIN: Final = 50  # a shorter journal is cheap to replay
RUNS_MAX: Final = 200
BYTES_MAX: Final = 128 << 20
ENTRY_BYTES: Final = 2 << 10  # the estimated memory of an entry's operation
BRANCH_BYTES: Final = 4 << 10  # the estimated memory of a branch, which is an asyncio task of the run
THREAD_BYTES: Final = 1 << 20  # the estimated memory of a branch that runs in a thread


@final
class RunCache:
    """Keeps the most recently suspended runs, up to RUNS_MAX and BYTES_MAX.

    A cached run does not count towards the worker's concurrency. If another worker advances the run, the cached copy
    catches up from the journal.
    """

    def __init__(self) -> None:
        self._runs: OrderedDict[str, tuple[Run, int]] = OrderedDict()  # by id, with the size; the oldest first
        self._bytes = 0

    def take(self, id_: str) -> Run | None:
        """Remove a run from the cache and return it, or None."""
        run, size = self._runs.pop(id_, (None, 0))
        self._bytes -= size
        return run

    async def keep(self, run: Run) -> None:
        """Keep the run or close it. Closes the runs for which there is no more room."""
        journal = run.journal
        branch_bytes = BRANCH_BYTES if run.function.is_async else THREAD_BYTES
        size = journal.size + ENTRY_BYTES * len(journal.entries) + branch_bytes * len(run.loop.branches.live)
        is_worth_keeping = len(journal.entries) >= ENTRIES_MIN and size <= BYTES_MAX
        if not is_worth_keeping or journal.store.id in self._runs:
            await run.close()
            return

        self._runs[journal.store.id] = run, size
        self._bytes += size
        await self._shrink(RUNS_MAX)

    async def close(self) -> None:
        await self._shrink(runs_max=0)

    async def _shrink(self, runs_max: int) -> None:
        while len(self._runs) > runs_max or self._bytes > BYTES_MAX:
            _, (run, size) = self._runs.popitem(last=False)
            self._bytes -= size
            await run.close()
