"""`TaskCalls`, which joins all calls for tasks, and adds those that retry and receive them."""

from collections.abc import Sequence
from contextlib import suppress
from typing import final

from kvstore.client.calls import Calls
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import Compensated, PermissionDenied
from kvstore.client.tasks.administration import AdministrationCalls
from kvstore.client.tasks.cancelling import CancellingCalls
from kvstore.client.tasks.completions import CompletionBatcher
from kvstore.client.tasks.deleting import DeletingCalls
from kvstore.client.tasks.records import JournalEntry
from kvstore.client.tasks.reporting import ReportingCalls
from kvstore.client.tasks.submitting import SubmittingCalls
from kvstore.client.tasks.work import WorkStream
from kvstore.common import levels
from kvstore.errors import NOT_CONFIRMED
from kvstore.pb import tasks_pb2 as pb


def _first_entry(journal: Sequence[JournalEntry], step: str | int) -> int:
    """Return the number of the first entry of a step or a child, given its name or the number of any of its entries."""
    entries = [entry for entry in journal if entry.kind in ("step", "retry", "child")]
    first_numbers: dict[str, int] = {}  # by `key`, which all entries of one step or child share
    for entry in entries:
        first_numbers.setdefault(entry.key, entry.number)

    matching_keys = {entry.key for entry in entries if step in (entry.name, entry.number)}
    numbers = sorted(first_numbers[key] for key in matching_keys)
    if len(numbers) == 1:
        return numbers[0]

    problem = f"several such steps; give one of the numbers {numbers[:20]}" if numbers else "no such step"
    raise InvalidOption(f"from_step is {step!r}, but the run's journal has {problem}")


@final
class TaskCalls(SubmittingCalls, ReportingCalls, CancellingCalls, DeletingCalls, AdministrationCalls):
    """The low-level calls for tasks, queues, schedules and consumer groups, available as `client.tasks`."""

    def __init__(self, calls: Calls, pool: EndpointPool) -> None:
        super().__init__(calls)
        self._pool = pool
        self._completions = CompletionBatcher(calls)

    async def retry(
        self,
        id_: str,
        *,
        from_step: str | int | None = None,
        confirmed: bool = False,
        exact: bool | None = None,
        timeout: float | None = None,
    ) -> None:
        """Requeue a dead-lettered or cancelled task. A workflow run resumes from the step at which it failed.

        from_step: the name or the journal number of a step or a child. It runs again, and so does all that the workflow
            run has begun after it. The run may also be completed.
        confirmed: resume a run that has compensated, instead of raising `Compensated`. That does not undo the
            compensation, so a refunded order would be shipped.
        exact: as for `cancel`.
        """
        request = pb.TaskRetryRequest(id=id_, is_exact=exact, confirmed=confirmed)
        if from_step is not None:
            request.from_entry = _first_entry(await self.journal(id_, timeout=timeout), from_step)
        if not confirmed and await self._lacks_level(levels.EXPLICIT_RESUME, timeout):
            await self._refuse_if_compensated(request, exact, timeout)
        await self._write(lambda e: e.tasks.Retry, request, timeout)

    async def _refuse_if_compensated(
        self, request: pb.TaskRetryRequest, exact: bool | None, timeout: float | None
    ) -> None:
        """Decide in the cluster's place, which resumes any run until its upgrade is complete."""
        with suppress(PermissionDenied):  # a user may be allowed to retry a task without being allowed to read it
            run = await self.get(request.id, exact=exact, timeout=timeout)
            if run.has_compensated and (request.from_entry or not run.is_astray):
                raise Compensated(NOT_CONFIRMED.message)

    def work(self, worker: int, queues: Sequence[str], capacity: int, *, reports_starts: bool = False) -> WorkStream:
        """Return a stream of attempts for a worker. `worker` is the id of a lease that the caller keeps alive.

        reports_starts: the caller calls `WorkStream.start` before each attempt. Timeouts then count from that call.
            If the worker is lost, only the attempts whose start the cluster has stored count against their retries.
        """
        return WorkStream(self._pool, worker, queues, capacity, reports_starts=reports_starts)
