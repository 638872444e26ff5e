"""The log of `kvstore worker`, which has the format of a member's log.

The worker has one handler, on the root logger. It skips the lines that the app's own handlers print, whether the app
adds them on import or in a hook. `disable_existing_loggers` does not apply to the logger `kvstore`; set its level.
"""

import io
import json
import logging
import sys
from functools import wraps
from typing import Any, Final

import structlog

from kvstore.client.logs import Event
from kvstore.member import logs
from kvstore.tasks.attempt.log_context import label_records

# The attributes that `logging`, structlog and `label_records` give a record. All others come from the caller's `extra`.
_STANDARD_ATTRIBUTES: Final = {
    *vars(logging.makeLogRecord({})),
    *("message", "asctime", "_logger", "_name", "kvstore_task_id", "kvstore_task_name", "kvstore_task_attempt"),
}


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
    _give_way_to_app(handler)

    if level == "debug":  # the root logger stays at info, because libraries log secrets at debug level
        logging.getLogger(package).setLevel(logging.DEBUG)


def task_logger() -> Any:
    """Return the logger for the routine lines of each attempt. It is bound, so the worker can ask for its level."""
    return structlog.get_logger("kvstore.tasks.worker").bind()


def _extend_processors(handler: logging.Handler) -> None:
    """Extend a member's log format with what apps need, such as `extra` fields and structlog's context variables."""
    assert isinstance(handler.formatter, structlog.stdlib.ProcessorFormatter)
    handler.formatter.processors = [_add_fields, *handler.formatter.processors]
    processors = structlog.get_config()["processors"]
    processors.insert(1, structlog.contextvars.merge_contextvars)  # just after the filter by level
    # The last processor passes the event to `logging`. Wrap the event in an `Event` before that, so that the app's
    # handlers print it as one line of text.
    processors.insert(-1, lambda _logger, _method, event: Event(event))


def _add_fields(_logger: object, _method: str, event: Any) -> Any:
    """Add the record's `extra` fields and the running task to an event, whose own fields take precedence."""
    record = event["_record"]
    extra = {key: value for key, value in vars(record).items() if key not in _STANDARD_ATTRIBUTES}
    try:
        if extra:
            json.dumps(extra, default=repr)
    except TypeError, ValueError:  # the line must be logged even if `extra` has a cycle or a non-JSON key
        extra = {str(key): repr(value) for key, value in extra.items()}
    if getattr(record, "kvstore_task_id", ""):
        extra.update(task=record.kvstore_task_id, name=record.kvstore_task_name, attempt=record.kvstore_task_attempt)
    return extra | _unpacked(event)


def _unpacked(event: dict[str, Any]) -> dict[str, Any]:
    """If the app's structlog processors have rendered the event as JSON, return its fields, so that no line nests."""
    text = event["event"]
    try:
        fields: dict[str, Any] = json.loads(text) if isinstance(text, str) and text.startswith("{") else {}
    except ValueError, RecursionError:
        return event
    key = next((key for key in ("event", "msg", "message") if key in fields), None)
    if key is None:
        return event
    message = fields.pop(key)
    fields.pop("exc_info", None)  # the renderer would attach the current exception, not the logged one
    if "timestamp" in event:  # the format of a terminal, whose renderer takes no structured tracebacks
        fields.update({name: str(fields[name]) for name in ("exception", "stack") if name in fields})
    return fields | event | {"event": message}


def _is_printed_by_app(record: logging.LogRecord, worker_handler: logging.Handler) -> bool:
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        for handler in logger.handlers:
            is_console = handler is not worker_handler and getattr(handler, "stream", None) in (sys.stdout, sys.stderr)
            if is_console and record.levelno >= handler.level and handler.filter(record):
                return True
        logger = logger.parent
    return False


def _give_way_to_app(handler: logging.Handler) -> None:
    """Make the worker's handler skip what the app prints itself, and remove it when the app calls `basicConfig`.

    `basicConfig` does nothing while a handler exists, so it is wrapped. The worker cannot add its handler only after
    the app's import and hooks: any `logging.info` call in them would have installed Python's default handler.
    """
    handler.addFilter(lambda record: not _is_printed_by_app(record, handler))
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
