"""What `kvstore replay` does for a workflow without `strict=True`."""

from collections.abc import Awaitable, Callable

from kvstore.tasks.workflows.engine.replay import describe
from kvstore.tasks.workflows.lenient.dry.evaluation import evaluate_code
from kvstore.tasks.workflows.lenient.dry.scheduler import DryScheduler
from kvstore.tasks.workflows.run import Run
from kvstore.tasks.workflows.verdict import Verdict


async def check_lenient(start: Callable[[], Awaitable[Run]]) -> Verdict:
    """Return whether the current code can continue a run. `start` returns a new replay whose writes go nowhere."""

    async def start_dry_run() -> DryScheduler:
        return DryScheduler(await start())

    finding = await evaluate_code(start_dry_run)
    if finding.failure is not None:
        return Verdict.of(finding.failure)
    if not finding.is_complete:
        return Verdict("undecided", "the rest depends on an added operation, or on I/O outside a step")
    if finding.unused:
        skipped = describe(finding.unused[0])
        return Verdict("undecided", f"it skips {skipped}, and goes astray if it calls that later with other arguments")
    return Verdict("ok")
