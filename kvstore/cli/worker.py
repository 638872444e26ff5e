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
    app: Annotated[str, typer.Argument(metavar="MODULE:APP", help="Where the app is: tasks:app is `app` in tasks.py.")],
    queues: Annotated[
        str, typer.Option(help="Queues to take tasks from, with commas. Default: those of the app's functions.")
    ] = "",
    concurrency: Annotated[int, typer.Option(min=1, max=1000, help="How many tasks run at once.")] = 8,
    endpoints: Annotated[
        str, typer.Option(envvar="KVSTORE_ENDPOINTS", help="Members to connect to, with commas. Default: the app's.")
    ] = "",
    grace: Annotated[float, typer.Option(min=0, help="Seconds for running tasks to finish after SIGTERM.")] = 30.0,
    prefetch: Annotated[
        int, typer.Option(min=0, max=1000, help="How many more tasks to take ahead. Makes very short tasks faster.")
    ] = 0,
) -> None:
    """Run the tasks of a program until SIGTERM or Ctrl-C.

    [bold]kvstore worker tasks:app --concurrency 8[/bold]

    After the signal the worker takes no new tasks, and ends when the running ones have finished. A second signal ends
    it at once, and other workers take over its tasks.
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
        typer.echo(f"kvstore: the cluster refuses this worker: {error.message}", err=True)
        raise typer.Exit(1) from None


def _stop(made: object) -> None:
    from kvstore.tasks import Worker

    assert isinstance(made, Worker)
    if made.is_stopping:
        os._exit(1)
    made.stop()


def _find(where: str) -> "App":
    """Ends the process with one line when there is none."""
    from kvstore.tasks import App

    module, _, name = where.partition(":")
    sys.path.insert(0, os.getcwd())
    try:
        found = getattr(importlib.import_module(module), name or "app")
    except ModuleNotFoundError as error:
        if error.name != module:
            raise
        raise typer.BadParameter(f"there is no module {module} in {os.getcwd()} or among the installed ones") from None
    except AttributeError:
        raise typer.BadParameter(f"{module} has no {name or 'app'}") from None
    if not isinstance(found, App):
        raise typer.BadParameter(f"{where} is no kvstore.tasks.App")
    return found
