"""`kvstore replay`: check an app's workflows against the runs that are in progress.

Each run gets one of three verdicts. It is "ok" if the code still matches the steps that the run's journal has recorded,
"astray" if the code no longer matches them, and "undecided" if the run cannot be checked in full.
"""

import sys
from collections import Counter
from typing import TYPE_CHECKING, Annotated

import typer

from kvstore.cli.worker import AppName, Endpoints, find_app

if TYPE_CHECKING:
    from kvstore.tasks import App


def replay(
    app: AppName,
    queues: Annotated[
        str, typer.Option(help="Queues to check, comma-separated. Default: the queues of the app's workflows.")
    ] = "",
    endpoints: Endpoints = "",
) -> None:
    """Replay the unfinished workflow runs with this code, without running any step.

    [bold]kvstore replay tasks:app[/bold]

    Lists the runs that would go astray after a deploy, and those that cannot be checked in full. The exit code is 1 if
    a run would go astray, and 2 if the runs could not be read.
    """
    import asyncio

    from kvstore.client.errors import ClientError

    application = find_app(app)
    if endpoints:
        application.endpoints = endpoints
    queue_names = [name.strip() for name in queues.split(",") if name.strip()]

    try:
        counts = asyncio.run(_check(application, queue_names))
    except ClientError as error:
        print(f"Error: {error.message}", file=sys.stderr)
        raise typer.Exit(2) from None
    print(f"{counts.total()} runs: {counts['ok']} ok, {counts['astray']} astray, {counts['undecided']} undecided")
    raise typer.Exit(1 if counts["astray"] else 0)


async def _check(app: App, queues: list[str]) -> Counter[str]:
    """Print each run that is not ok, and return the number of runs by verdict."""
    from kvstore.tasks.workflows.check import check_runs

    counts: Counter[str] = Counter()
    async with app:
        async for run in check_runs(app, queues):
            counts[run.verdict] += 1
            if run.verdict != "ok":
                fields = (run.verdict, run.id, run.name, run.reason)
                print("\t".join([text if text.isprintable() else ascii(text) for text in fields]), flush=True)
    return counts
