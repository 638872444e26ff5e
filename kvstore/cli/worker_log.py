"""The log of `kvstore worker`, which has the format of a member's log.

The app may configure `logging` or structlog itself, even after the worker has started. Its configuration then takes
precedence, and the worker's handler skips the lines that the app's handlers print.

`disable_existing_loggers` does not apply to the logger `kvstore`; set its level instead. What tasks log with structlog
keeps its fields, including those of `bind_contextvars`, even if the app's own processors render JSON and pass it to
`logging`.
"""

import io
import logging
import sys
from functools import wraps
from typing import Any

import structlog

from kvstore.cli.worker_log_fields import add_fields
from kvstore.client.logs import Event
from kvstore.member import logs
from kvstore.tasks.attempt.log_context import label_records


def set_up(level: str | None, package: str) -> None:
    """Set up logging in a worker or a child process.

    package: the app's top-level package. Its debug messages are shown if `level` is "debug".
    """
    _make_line_buffered("stdout")
    _make_line_buffered("stderr")

    logs.set_up(level or "info", style="auto", with_caller=False)  # looking up the caller of each log line is too slow
    if level is None:
        logging.getLogger("kvstore").setLevel(logging.NOTSET)  # so that the app's level for the root logger applies
    label_records()  # gives each record the kvstore_task_* attributes of the running task

    (handler,) = logging.root.handlers  # `logs.set_up` has installed exactly one
    _extend_processors(handler)
    handler.addFilter(lambda record: not _is_printed_by_app(record, handler))
    _remove_on_basic_config(handler)

    if level == "debug":  # the root logger stays at info, because libraries log secrets at debug level
        logging.getLogger(package).setLevel(logging.DEBUG)


def _extend_processors(handler: logging.Handler) -> None:
    """Extend a member's log format with what apps need, such as `extra` fields and structlog's context variables."""
    assert isinstance(handler.formatter, structlog.stdlib.ProcessorFormatter)
    handler.formatter.processors = [add_fields, *handler.formatter.processors]
    processors = structlog.get_config()["processors"]
    processors.insert(1, structlog.contextvars.merge_contextvars)  # just after the filter by level
    # The last processor passes the event to `logging`. Wrap the event in an `Event` before that, so that the app's
    # handlers print it as one line of text.
    processors.insert(-1, lambda _logger, _method, event: Event(event))


def _is_printed_by_app(record: logging.LogRecord, worker_handler: logging.Handler) -> bool:
    """Return whether one of the app's own handlers prints the record on stdout or stderr."""
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        for handler in logger.handlers:
            is_console = getattr(handler, "stream", None) in (sys.stdout, sys.stderr)
            if handler is worker_handler or not is_console:
                continue
            if record.levelno >= handler.level and handler.filter(record):
                return True
        logger = logger.parent
    return False


def _remove_on_basic_config(handler: logging.Handler) -> None:
    """Patch `logging.basicConfig` to replace the worker's handler. Normally it does nothing if a handler exists.

    It would not be enough to add the worker's handler after importing the app. A `logging.info` call during the import
    would install a default handler, and a `basicConfig` call in a hook would still be ignored.
    """
    basic_config = logging.basicConfig

    @wraps(basic_config)
    def configure(**options: Any) -> None:
        logging.root.removeHandler(handler)
        basic_config(**options)

    logging.basicConfig = configure


def _make_line_buffered(name: str) -> None:
    """Make a standard stream line-buffered.

    A block-buffered stream shows output late, and loses it if a task is killed. An unbuffered stream mixes up the lines
    of different threads.
    """
    stream = getattr(sys, name)
    if not isinstance(stream, io.TextIOWrapper):
        return
    if isinstance(stream.buffer, io.FileIO):  # the stream is unbuffered, as with PYTHONUNBUFFERED
        stream = open(stream.fileno(), "w", encoding=stream.encoding, errors=stream.errors, closefd=False)  # noqa: SIM115
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    stream.reconfigure(line_buffering=True)


def reenable_loggers() -> None:
    """Re-enable kvstore's loggers. By default, `dictConfig` and `fileConfig` disable loggers not in their config."""
    for name, logger in logging.root.manager.loggerDict.copy().items():
        if isinstance(logger, logging.Logger) and name.partition(".")[0] == "kvstore":
            logger.disabled = False
