"""Logging and warnings for the code of kvstore that runs inside the user's program."""

import logging
import sys
import warnings
from typing import Any, final

import structlog

from kvstore.common.redaction import redact_urls


def warn(text: str) -> None:
    """Issue `text`, if there is any, as a warning at the nearest caller outside the client."""
    if text:
        frame, level = sys._getframe(1), 2
        while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("kvstore.client"):
            frame, level = frame.f_back, level + 1
        warnings.warn(text, stacklevel=level)


class Event(dict[str, Any]):
    """A structlog event whose `str` is one line of text, so that standard `logging` handlers can print it."""

    def __str__(self) -> str:
        hidden = ("event", "level", "logger", "ts", "timestamp", "exception")
        line = " ".join([str(self.get("event")), *[f"{key}={self[key]!r}" for key in self if key not in hidden]])
        return redact_urls(f"{line}\n{self.get('exception', '')}".rstrip())


@final
class Logger:
    """A structlog logger. If the program has not configured structlog, it writes to `logging` instead of stdout."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, method: str) -> Any:
        if structlog.is_configured():
            return getattr(structlog.get_logger(self._name), method)
        processors: list[Any] = [structlog.processors.format_exc_info, lambda _logger, _level, event: str(Event(event))]
        return getattr(structlog.wrap_logger(logging.getLogger(self._name), processors), method)
