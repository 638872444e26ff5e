"""A fast path for the two lines that a worker logs for each task.

Logging them through structlog and `logging` takes as long as running a very short task. So as long as the app has not
configured logging, the worker formats these lines itself:

    {"level": "info", "ts": "2030-01-31T18:00:00.000042Z", "logger": "kvstore.tasks.worker", "msg": "...", "attempt": 1}
"""

import json
import logging
import sys
import time
from contextlib import suppress
from typing import Any, Final, NamedTuple, final

import structlog

LOGGER_NAME: Final = "kvstore.tasks.worker"
_LOGGER_AND_ANCESTORS: Final = ("", "kvstore", "kvstore.tasks", LOGGER_NAME)


class _HandlerState(NamedTuple):
    handler: logging.Handler
    formatter: logging.Formatter | None
    level: int


class LogConfiguration(NamedTuple):
    """A snapshot of what formats the worker's lines. A later snapshot differs if the app has configured logging."""

    handlers: list[_HandlerState]
    processors: list[object]


def current_configuration() -> LogConfiguration:
    handlers: list[_HandlerState] = []
    for name in _LOGGER_AND_ANCESTORS:
        logger = logging.getLogger(name)
        handlers += [_HandlerState(handler, handler.formatter, handler.level) for handler in logger.handlers]
    return LogConfiguration(handlers, processors=list(structlog.get_config()["processors"]))


def fast_logger(initial_configuration: LogConfiguration) -> Any:
    """Return a `JsonLines` logger, or None if the app or a terminal needs another format."""
    is_configured_by_app = current_configuration() != initial_configuration
    if is_configured_by_app or sys.stderr.isatty():
        return None
    return JsonLines()


@final
class JsonLines:
    """Stands in for a structlog logger, and writes info lines directly to stderr."""

    def __init__(self) -> None:
        self._logger = logging.getLogger(LOGGER_NAME)
        self._initial_handlers = list(logging.root.handlers)
        # The date and time are formatted only once per second.
        self._second = 0
        self._second_text = ""

    def is_enabled_for(self, level: int) -> bool:
        return self._logger.isEnabledFor(level)

    def info(self, message: str, **fields: object) -> None:
        """Log a line. The message must need no JSON escapes, and there must be at least one field."""
        if not self._logger.isEnabledFor(logging.INFO):
            return
        if logging.root.handlers != self._initial_handlers:  # a hook or a task has configured logging
            structlog.get_logger(LOGGER_NAME).info(message, **fields)
            return

        second, microseconds = divmod(time.time_ns() // 1000, 1_000_000)
        if second != self._second:
            self._second = second
            self._second_text = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))

        fields_without_braces = json.dumps(fields)[1:-1]
        line = (
            '{"level": "info", '
            f'"ts": "{self._second_text}.{microseconds:06}Z", '
            f'"logger": "{LOGGER_NAME}", '
            f'"msg": "{message}", '
            f"{fields_without_braces}"
            "}\n"
        )
        with suppress(OSError, ValueError):  # a closed stderr must not make tasks fail
            sys.stderr.write(line)
