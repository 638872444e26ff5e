"""Progress reports for long-running commands."""

import sys
import time
from types import TracebackType
from typing import Any, Final, Self

PLAIN_SECONDS: Final = 5.0  # between two lines of progress without a terminal


class Progress:
    """A bar on a terminal, lines elsewhere. Written to stderr, because stdout is for results."""

    def __init__(self, verb: str, total: int | None, *, in_bytes: bool = False) -> None:
        self._verb = verb
        self._in_bytes = in_bytes
        self._total = total
        self._done = 0
        self._told_at = time.monotonic()
        self._bar: Any = None
        self._task: Any = None

    def __enter__(self) -> Self:
        if sys.stderr.isatty():
            from rich.console import Console
            from rich.progress import (
                BarColumn,
                DownloadColumn,
                MofNCompleteColumn,
                Progress,
                TextColumn,
                TimeRemainingColumn,
            )

            count = DownloadColumn() if self._in_bytes else MofNCompleteColumn()
            columns = (TextColumn(self._verb), BarColumn(), count, TimeRemainingColumn())
            self._bar = Progress(*columns, console=Console(stderr=True))
            self._task = self._bar.add_task(self._verb, total=self._total)
            self._bar.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._bar is not None:
            self._bar.stop()

    def begin(self, total: int) -> None:
        """Set a total that was not known before."""
        self._total = total
        if self._bar is not None:
            self._bar.update(self._task, total=total)

    def advance(self, count: int = 1) -> None:
        self._done += count
        if self._bar is not None:
            self._bar.advance(self._task, count)
        elif time.monotonic() - self._told_at >= PLAIN_SECONDS:
            self._told_at = time.monotonic()
            print(f"{self._verb}: {self._done} of {self._total or '?'}", file=sys.stderr)
