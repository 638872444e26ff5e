"""Checks the options of a `Worker`, and warns of those that will have no effect."""

import inspect
from collections.abc import Sequence

from kvstore.client.durations import InvalidOption
from kvstore.client.logs import Logger
from kvstore.tasks.app import App
from kvstore.tasks.hooks import is_async
from kvstore.tasks.processes.pool import Children

log = Logger("kvstore.tasks.worker")


def check_count(option: str, count: object, *, minimum: int) -> None:
    if not isinstance(count, int) or count < minimum:
        raise InvalidOption(f"{option} must be a whole number of at least {minimum}, not {count!r}")


def queue_names(app: App, queues: Sequence[str]) -> list[str]:
    """Return the queues to take tasks from: the given ones, or else those of the app's functions."""
    if isinstance(queues, str):  # otherwise each letter would count as a queue
        queues = [name.strip() for name in queues.split(",") if name.strip()]
    names = list(queues)
    if not names:
        names = sorted({function.queue for function in app.functions.values()})
    return names or ["default"]


def check_hooks(app: App) -> None:
    functions = app.functions
    plain = [name for name, task in functions.items() if not inspect.iscoroutinefunction(task.function)]
    if plain and any(map(is_async, app.hooks.task)):
        raise InvalidOption(f"an asynchronous task hook cannot run around the plain function {plain[0]}; make it plain")


def warn_of_ineffective_options(app: App, queues: Sequence[str], children: Children) -> None:
    declared = {function.queue for function in app.functions.values()}
    for queue in queues:
        if "*" in queue and queue not in declared:
            log.warning("a queue's name is not a pattern; list each queue", queue=queue)
    if children.has_unused_limits:
        log.warning("the limits per child have no effect, because no function runs in a child; add --isolated")
