"""The logger of the modules that clients import. structlog is slow to import, and most clients never log."""

from typing import Any


class LazyLogger:
    """A structlog logger that imports structlog when it is first used."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, method: str) -> Any:
        import structlog

        return getattr(structlog.get_logger(self._name), method)
