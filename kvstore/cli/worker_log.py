"""The log of `kvstore worker`, which has the format of a member's log.

The app may configure `logging` or structlog itself, even after the worker has started. Its configuration then takes
precedence, and the worker's handler skips the lines that the app's handlers print.
"""

import io
import json
import logging
import sys
import time
from contextlib import suppress
from functools import wraps
from typing import Any, Final, final

import structlog

from kvstore.client.logs import Event
from kvstore.member import logs
from kvstore.tasks.attempt.log_context import label_records

LOGGER: Final = "kvstore.tasks.worker"
# The attributes that `logging`, structlog and kvstore give a record. All others come from the caller's `extra`.
_STANDARD_RECORD_FIELDS: Final = {
    *vars(logging.makeLogRecord({})),
    *("message", "asctime", "_logger", "_name", "kvstore_task_id", "kvstore_task_name", "kvstore_task_attempt"),
}


def set_up(level: str | None, package: str) -> object:
    """Set up logging in a worker or a child process, and return the configuration to pass to `fast_logger`.

    package: the app's top-level package. Its debug messages are shown if `level` is "debug".
    """
    _make_line_buffered("stdout")
    _make_line_buffered("stderr")
    logs.set_up(level or "info", style="auto", with_caller=False)  # looking up the caller of each log line is too slow
    if level is None:
        logging.getLogger("kvstore").setLevel(logging.NOTSET)  # so that the app's level for the root logger applies
    label_records()  # gives each record the kvstore_task_* attributes of the running task
    (handler,) = logging.root.handlers
    _extend_processors(handler)

    handler.addFilter(lambda record: not _is_printed_by_app(record, handler))
    _remove_on_basic_config(handler)
    if level == "debug":  # the root logger stays at info, because libraries log secrets at debug level
        logging.getLogger(package).setLevel(logging.DEBUG)
    return _current_configuration()


def _extend_processors(handler: logging.Handler) -> None:
    """Extend a member's log format with what apps need, such as `extra` fields and structlog's context variables."""
    assert isinstance(handler.formatter, structlog.stdlib.ProcessorFormatter)
    handler.formatter.processors = [_add_fields, *handler.formatter.processors]
    processors = structlog.get_config()["processors"]
    processors.insert(1, structlog.contextvars.merge_contextvars)  # just after the filter by level
    # The last processor passes the event to `logging`. Wrap the event in an `Event` before that, so that the app's
    # handlers print it as one line of text.
    processors.insert(-1, lambda _logger, _method, event: Event(event))


def _add_fields(_: object, __: str, event: Any) -> Any:
    """Add the record's `extra` fields and the running task to a log event."""
    record = event["_record"]
    extra = _extra_fields(record)
    if getattr(record, "kvstore_task_id", ""):
        extra.update(task=record.kvstore_task_id, name=record.kvstore_task_name, attempt=record.kvstore_task_attempt)
    return extra | _unpack_json_message(event)


def _extra_fields(record: logging.LogRecord) -> dict[str, Any]:
    """Return the fields that the caller passed as `extra`, in a form that can be rendered as JSON."""
    extra = {key: value for key, value in vars(record).items() if key not in _STANDARD_RECORD_FIELDS}
    try:
        json.dumps(extra, default=repr)
    except (TypeError, ValueError):  # the line must be logged even if `extra` has a cycle or a non-JSON key
        return {str(key): repr(value) for key, value in extra.items()}
    return extra


def _unpack_json_message(event: dict[str, Any]) -> dict[str, Any]:
    """If the app's own structlog configuration has rendered the message as JSON, return its fields instead.

    For example, the message '{"event": "paid", "order": 7}' becomes the message "paid" with the field order=7.
    """
    text = event["event"]
    if not isinstance(text, str) or not text.startswith("{"):
        return event
    try:
        fields: dict[str, Any] = json.loads(text)
    except (ValueError, RecursionError):
        return event

    message_keys = [key for key in ("event", "msg", "message") if key in fields]
    if not message_keys:
        return event
    message = fields.pop(message_keys[0])
    fields.pop("exc_info", None)  # the renderer would attach the current exception, not the logged one
    with suppress(ValueError, RecursionError):  # stderr may be closed
        if sys.stderr.isatty():  # the console's renderer requires these two fields to be strings
            fields |= {name: str(fields[name]) for name in ("exception", "stack") if name in fields}
    return fields | event | {"event": message}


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


def enable() -> None:
    """Re-enable kvstore's loggers. By default, `dictConfig` and `fileConfig` disable loggers not in their config."""
    for name, logger in logging.root.manager.loggerDict.copy().items():
        if isinstance(logger, logging.Logger) and name.partition(".")[0] == "kvstore":
            logger.disabled = False


def fast_logger(configuration: object) -> Any:
    """Return a `JsonLines` logger, or None if the log has another format.

    The format differs if stderr is a terminal, or if the app has configured logging.
    """
    is_standard = configuration == _current_configuration() and not sys.stderr.isatty()
    return JsonLines() if is_standard else None


def _current_configuration() -> object:
    """Return a snapshot of the handlers and processors. A later snapshot differs if the app has configured logging."""
    loggers = [logging.getLogger(name) for name in ("", "kvstore", "kvstore.tasks", LOGGER)]
    handlers = [(handler, handler.formatter, handler.level) for logger in loggers for handler in logger.handlers]
    return handlers, list(structlog.get_config()["processors"])


@final
class JsonLines:
    """Writes info lines directly to stderr, bypassing structlog and `logging`.

    Logging two lines through those libraries takes as long as running a very short task.
    """

    def __init__(self) -> None:
        self._logger = logging.getLogger(LOGGER)
        self._handlers = list(logging.root.handlers)
        self._second = 0
        self._prefix = ""  # the start of every line that is logged during `_second`

    def is_enabled_for(self, level: int) -> bool:
        return self._logger.isEnabledFor(level)

    def info(self, message: str, **fields: object) -> None:
        if not self._logger.isEnabledFor(logging.INFO):
            return
        if logging.root.handlers != self._handlers:  # a hook or a task has configured logging
            structlog.get_logger(LOGGER).info(message, **fields)
            return
        second, microseconds = divmod(time.time_ns() // 1000, 1_000_000)
        if second != self._second:
            self._second = second
            self._prefix = time.strftime('{"level": "info", "ts": "%Y-%m-%dT%H:%M:%S', time.gmtime(second))
        # [1:] drops the opening brace of the fields, so that they continue the line's JSON object.
        line = (
            f'{self._prefix}.{microseconds:06}Z", "logger": "{LOGGER}", "msg": "{message}", {json.dumps(fields)[1:]}\n'
        )
        with suppress(OSError, ValueError):  # a closed stderr must not make tasks fail
            sys.stderr.write(line)
