"""Logging and warnings for the code of kvstore that runs inside the user's program."""

import logging
import sys
import warnings
from contextvars import Context, ContextVar, copy_context
from functools import lru_cache
from typing import Any, Final, TypeAlias, final

from kvstore.client.errors import KvstoreWarning
from kvstore.common.redaction import redact_urls

Place: TypeAlias = tuple[str, int, dict[str, Any]]  # a file, a line, and the globals of its module

_LIBRARY_MODULES: Final = ("kvstore.client", "kvstore.tasks", "kvstore.contrib", "contextlib")
# The place at which the program made a blocking call. It is set in the context of the coroutine that serves that call
# on the background loop.
_blocked_caller: Final = ContextVar[Place | None]("kvstore caller", default=None)
# If this is set, `warn` appends its texts here. A member collects them for the user of its web UI.
collected_warnings: Final = ContextVar[list[str] | None]("kvstore warnings", default=None)


def caller() -> Place:
    """Return the program's line that has called the client, in this thread or through a blocking wrapper."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith(_LIBRARY_MODULES):
        frame = frame.f_back

    # On the blocking client's background loop, the stack has no frame of the program.
    is_event_loop = frame.f_back is None or frame.f_globals.get("__name__") in ("threading", "asyncio.events")
    if is_event_loop:
        waiting_caller = _blocked_caller.get()
        if waiting_caller is not None:
            return waiting_caller
    return frame.f_code.co_filename, frame.f_lineno, frame.f_globals


def caller_context() -> Context:
    """Return a context that records the current caller, so that `caller` can find it from another thread."""
    context = copy_context()
    context.run(_blocked_caller.set, caller())
    return context


def warn(text: str, category: type[KvstoreWarning] = KvstoreWarning) -> None:
    """Issue `text` as a warning, attributed to the program's line that called the client. Ignores an empty text."""
    collected = collected_warnings.get()
    if text and collected is not None:
        collected.append(text)
    elif text:
        file, line, module_globals = caller()
        registry = module_globals.setdefault("__warningregistry__", {})  # where Python notes the warnings already shown
        module = module_globals.get("__name__", "<string>")
        warnings.warn_explicit(text, category, file, line, module, registry)


@lru_cache(maxsize=1024)
def log_once(log: Logger, event: str, **fields: object) -> None:
    """Log a warning only once. `lru_cache` skips later calls with the same arguments."""
    log.warning(event, **fields)


class Event(dict[str, Any]):
    """A structlog event whose `str` is one line of text, so that standard `logging` handlers can print it."""

    def __str__(self) -> str:
        hidden = ("event", "level", "logger", "ts", "timestamp", "exception")
        fields = [f"{key}={value!r}" for key, value in self.items() if key not in hidden]
        line = " ".join([str(self.get("event")), *fields])
        return redact_urls(f"{line}\n{self.get('exception', '')}".rstrip())


def _render(_logger: object, _level: str, event: dict[str, Any]) -> str:
    return str(Event(event))


@final
class Logger:
    """A structlog logger. If the program has not configured structlog, it writes to `logging` instead of stdout."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, method: str) -> Any:
        import structlog  # imported lazily, because the import takes longer than most client calls

        if structlog.is_configured():
            return getattr(structlog.get_logger(self._name), method)
        processors: list[Any] = [structlog.processors.format_exc_info, _render]
        return getattr(structlog.wrap_logger(logging.getLogger(self._name), processors), method)
