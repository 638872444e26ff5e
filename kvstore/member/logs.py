"""Sets up the log of a member, which goes to stderr.

The log is JSON unless stderr is a terminal. It has the keys of etcd's log (level, ts, logger, msg, caller), so that the
same tools can read it. Messages that libraries send through `logging` have the same format.
"""

import logging
import sys
from typing import Any, Final

import structlog

from kvstore.common.redaction import redact_urls

LEVELS: Final = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warn": logging.WARNING,
    "error": logging.ERROR,
    "panic": logging.CRITICAL,
    "fatal": logging.CRITICAL,
}
FIRST_KEYS: Final = ("level", "ts", "logger", "msg")


def set_up(level: str, style: str, *, with_caller: bool = True) -> None:
    """Configure structlog and `logging`. `level` is a key of LEVELS, and `style` is "auto", "json" or "console"."""
    is_console = sys.stderr.isatty() if style == "auto" else style == "console"
    shared_processors: list[Any] = [
        structlog.stdlib.add_log_level,
        structlog.stdlib.add_logger_name,
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="timestamp" if is_console else "ts"),
    ]
    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            *shared_processors,
            structlog.stdlib.PositionalArgumentsFormatter(),
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.stdlib.BoundLogger,
        cache_logger_on_first_use=True,
    )

    renderers = _console_renderers() if is_console else _json_renderers(with_caller)
    renderers.append(lambda _logger, _method, line: redact_urls(line))  # URLs may contain passwords
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(foreign_pre_chain=shared_processors, processors=renderers))
    logging.root.handlers = [handler]
    _set_levels(LEVELS[level])


def _console_renderers() -> list[Any]:
    return [
        structlog.stdlib.ProcessorFormatter.remove_processors_meta,
        structlog.dev.ConsoleRenderer(exception_formatter=structlog.dev.plain_traceback),
    ]


def _json_renderers(with_caller: bool) -> list[Any]:
    renderers: list[Any] = [
        structlog.stdlib.ProcessorFormatter.remove_processors_meta,
        structlog.processors.format_exc_info,
        structlog.processors.EventRenamer("msg"),
        _first_keys_first,
        structlog.processors.JSONRenderer(sort_keys=False),
    ]
    if with_caller:
        # `_add_caller` must come first, because it reads the log record, which `remove_processors_meta` removes.
        renderers.insert(0, _add_caller)
    return renderers


def _set_levels(level: int) -> None:
    # Never enable debug logging for libraries, because they would log the data that they handle. For example, hpack
    # logs every header, including tokens.
    logging.root.setLevel(max(level, logging.INFO))
    for ours in ("kvstore", "raft"):
        logging.getLogger(ours).setLevel(level)
    logging.getLogger("kvstore.audit").setLevel(logging.INFO)  # --log-level must not turn the audit log off
    for noisy in ("asyncio", "grpc", "grpc._cython.cygrpc"):
        logging.getLogger(noisy).setLevel(max(level, logging.WARNING))


def leave_to_program() -> None:
    """Send an embedded member's log through `logging`, so that the host program decides what is shown."""
    if not structlog.is_configured():
        structlog.configure(
            processors=[
                structlog.stdlib.filter_by_level,
                structlog.stdlib.PositionalArgumentsFormatter(),
                structlog.processors.format_exc_info,
                structlog.processors.KeyValueRenderer(key_order=["event"]),
            ],
            logger_factory=structlog.stdlib.LoggerFactory(),
            wrapper_class=structlog.stdlib.BoundLogger,
        )


def _add_caller(_: object, __: str, event: dict[str, Any]) -> dict[str, Any]:
    """Add the file and line that logged the event. For compiled code, that is the line of its Python caller."""
    record = event["_record"]
    folder_and_file = "/".join(record.pathname.split("/")[-2:])
    event["caller"] = f"{folder_and_file}:{record.lineno}"
    return event


def _first_keys_first(_: object, __: str, event: dict[str, Any]) -> dict[str, Any]:
    """Put level, time, logger and message before the details."""
    return {key: event[key] for key in FIRST_KEYS if key in event} | event


def flush() -> None:
    """Flush the log. Call this before os._exit, which does not flush."""
    for handler in logging.getLogger().handlers:
        handler.flush()
