"""`kvstore worker`: run the tasks of an app."""

import importlib
import os
import signal
import sys
from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from kvstore.tasks import App


def worker(
    app: Annotated[
        str, typer.Argument(metavar="MODULE:APP", help="The app to load: tasks:app is the variable `app` in tasks.py.")
    ],
    queues: Annotated[
        str, typer.Option(help="Queues to consume, comma-separated. Default: the queues of the app's functions.")
    ] = "",
    concurrency: Annotated[int, typer.Option(min=1, max=1000, help="Number of tasks to run concurrently.")] = 8,
    endpoints: Annotated[
        str,
        typer.Option(
            envvar="KVSTORE_ENDPOINTS", help="Members to connect to, comma-separated. Default: the app's endpoints."
        ),
    ] = "",
    grace: Annotated[float, typer.Option(min=0, help="Seconds for running tasks to finish after SIGTERM.")] = 30.0,
    prefetch: Annotated[
        int,
        typer.Option(min=0, max=1000, help="Number of additional tasks to prefetch. This speeds up very short tasks."),
    ] = 0,
) -> None:
    """Run a task worker until SIGTERM or Ctrl-C.

    [bold]kvstore worker tasks:app --concurrency 8[/bold]

    After the signal the worker accepts no new tasks, and exits when the running tasks have finished. A second signal
    makes it exit immediately, and other workers take over its tasks.
    """
    import asyncio

    from kvstore.client.errors import ClientError
    from kvstore.common.event_loop import loop_factory
    from kvstore.member import logs
    from kvstore.tasks import Worker

    logs.set_up("info", "auto")
    found = _find(app)
    if endpoints:
        found.endpoints = endpoints

    async def run() -> bool:
        async with found:
            made = Worker(
                found,
                [name for name in queues.split(",") if name],
                concurrency=concurrency,
                grace=grace,
                prefetch=prefetch,
            )
            loop = asyncio.get_running_loop()
            for number in (signal.SIGTERM, signal.SIGINT):
                loop.add_signal_handler(number, _stop, made)
            await made.run()
            return made.has_given_up

    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            has_given_up = runner.run(run())
        if has_given_up:
            sys.stdout.flush()
            os._exit(0)
    except ClientError as error:
        typer.echo(f"kvstore: the cluster rejected this worker: {error.message}", err=True)
        raise typer.Exit(1) from None


def _stop(made: object) -> None:
    from kvstore.tasks import Worker

    assert isinstance(made, Worker)
    if made.is_stopping:
        os._exit(1)
    made.stop()


def _find(where: str) -> "App":
    """Import and return the app named by MODULE:APP. Raises BadParameter if there is no such app."""
    from kvstore.tasks import App

    module, _, name = where.partition(":")
    sys.path.insert(0, os.getcwd())
    try:
        found = getattr(importlib.import_module(module), name or "app")
    except ModuleNotFoundError as error:
        if error.name != module:
            raise
        raise typer.BadParameter(
            f"there is no module {module} in {os.getcwd()} or among the installed packages"
        ) from None
    except AttributeError:
        raise typer.BadParameter(f"{module} has no {name or 'app'}") from None
    if not isinstance(found, App):
        raise typer.BadParameter(f"{where} is not a kvstore.tasks.App")
    return found
