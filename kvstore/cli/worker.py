"""`kvstore worker`: run the tasks of an app."""

import gc
import importlib
import os
import sys
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvstore.cli.options import duration_option
from kvstore.common.sizes import parse_bytes

if TYPE_CHECKING:
    from kvstore.tasks import App

# With Python's default threshold of 700, a worker spends a sixth of its time on garbage collection.
GC_THRESHOLD: Final = 10_000
LOG_LEVELS: Final = {"debug": "debug", "info": "info", "warn": "warn", "warning": "warn", "error": "error"}

AppName = Annotated[
    str, typer.Argument(metavar="MODULE:APP", help="The app to load: tasks:app is the variable `app` in tasks.py.")
]
Endpoints = Annotated[
    str,
    typer.Option(
        envvar="KVSTORE_ENDPOINTS", help="Members to connect to, comma-separated. Default: the app's endpoints."
    ),
]


def _size(text: str) -> int:
    try:
        return parse_bytes(str(text))
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None


def _level(text: str) -> str:
    if text.lower() not in LOG_LEVELS:
        raise typer.BadParameter(f"must be debug, info, warn or error, not {text!r}")
    return LOG_LEVELS[text.lower()]


def worker(
    app: AppName,
    queues: Annotated[
        str, typer.Option(help="Queues to consume, comma-separated. Default: the queues of the app's functions.")
    ] = "",
    concurrency: Annotated[int, typer.Option(min=1, max=1000, help="Number of tasks to run concurrently.")] = 8,
    endpoints: Endpoints = "",
    grace: Annotated[float, duration_option("Time for running tasks to finish after SIGTERM, such as 90s.")] = 30.0,
    prefetch: Annotated[
        int,
        typer.Option(min=0, max=1000, help="Number of additional tasks to prefetch. This speeds up very short tasks."),
    ] = 0,
    isolated: Annotated[
        bool, typer.Option("--isolated", help="Run plain task functions in child processes, which can be killed.")
    ] = False,
    max_tasks_per_child: Annotated[
        int, typer.Option(min=0, help="Replace a child process after this many isolated tasks. 0: never.")
    ] = 0,
    max_memory_per_child: Annotated[
        int,
        typer.Option(
            parser=_size, metavar="SIZE", help="Replace a child process that has grown to this size, such as 500MB."
        ),
    ] = 0,
    log_level: Annotated[
        str | None,
        typer.Option(parser=_level, metavar="LEVEL", help="debug, info, warn or error. Default: the app's, or info."),
    ] = None,
    reload: Annotated[
        bool, typer.Option("--reload", help="Restart when a Python file under the current directory changes.")
    ] = False,
    until_empty: Annotated[
        bool, typer.Option("--until-empty", help="Exit when the queues have no waiting, delayed or running task.")
    ] = False,
    sync_schedules: Annotated[
        bool, typer.Option(help="Store the schedules that the app declares, and delete those that it no longer does.")
    ] = True,
    metrics_address: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Serve Prometheus metrics at /metrics, and a probe at /livez.")
    ] = "",
) -> None:
    """Run a task worker until SIGTERM or Ctrl-C.

    [bold]kvstore worker tasks:app --concurrency 8[/bold]

    After the signal the worker accepts no new tasks, and exits when the running tasks have finished. A second signal
    makes it exit immediately, and other workers take over its tasks.

    With --reload, the worker stops gracefully, and waits for the next change if the app cannot be imported.
    """
    from kvstore.cli import worker_log, worker_process, worker_tasks
    from kvstore.tasks import Worker
    from kvstore.tasks.processes.loading import import_app
    from kvstore.tasks.worker.reload import Sources

    if reload and until_empty:
        raise typer.BadParameter("--reload and --until-empty cannot be combined")

    module, variable = _split_location(app)
    package, _, _ = module.partition(".")
    set_up_log = partial(worker_log.set_up, log_level, package)  # each child process also calls this
    set_up_log()

    # Keep a task function that cancels `asyncio.all_tasks()` from cancelling the worker itself.
    worker_tasks.isolate()
    # The threshold is set before the app is imported, so that the app can override it.
    gc.set_threshold(GC_THRESHOLD)

    if reload:
        python_arguments = ["-P", "-m", "kvstore", *sys.argv[1:]]
        sources = Sources(python_arguments)  # watches the app's files, and restarts Python with these arguments
        application = sources.restart_on_error(partial(find_app, app))
    else:
        sources = None
        application = find_app(app)

    # The app may disable kvstore's loggers when it is imported, and again in its hooks.
    worker_log.reenable_loggers()
    application.around_worker(worker_log.reenable_loggers)
    if endpoints:
        application.endpoints = endpoints

    task_worker = Worker(
        application,
        queues,
        concurrency=concurrency,
        grace=grace,
        prefetch=prefetch,
        isolated=isolated,
        max_tasks_per_child=max_tasks_per_child,
        max_memory_per_child=max_memory_per_child,
        child_initializer=set_up_log,
        entry_point=partial(import_app, module, variable),
        task_logger=worker_log.task_logger(),
        until_empty=until_empty,
        sync_schedules=sync_schedules,
        metrics_address=metrics_address,
    )
    raise typer.Exit(worker_process.run(task_worker, sources))


def _split_location(location: str) -> tuple[str, str]:
    """Split MODULE:APP into the names of the module and the variable."""
    module, _, variable = location.partition(":")
    return module, variable or "app"


def find_app(location: str) -> App:
    """Import and return the app named by MODULE:APP. Raises BadParameter if there is no such app."""
    from kvstore.tasks import App

    module, name = _split_location(location)
    sys.path.insert(0, os.getcwd())
    try:
        app: Any = getattr(importlib.import_module(module), name, None)
    except SystemExit as error:  # if not caught, this would exit the worker silently, perhaps with code 0
        raise ImportError(f"sys.exit({error.code!r}) was called while {module} was being imported") from error
    except ModuleNotFoundError as error:
        if error.name != module:
            raise
        raise typer.BadParameter(
            f"there is no module {module} in {os.getcwd()} or among the installed packages"
        ) from None

    if app is None:
        raise typer.BadParameter(f"{module} has no {name}")
    if not isinstance(app, App):
        raise typer.BadParameter(f"{location} is not a kvstore.tasks.App")
    return app
