"""Progress reports for long-running commands."""

import sys
import time
from typing import Any, Final, Self

PLAIN_SECONDS: Final = 5.0  # interval between progress lines when stderr is not a terminal


class Progress:
    """Reports progress on stderr: as a bar on a terminal, otherwise as periodic lines."""

    def __init__(self, label: str, total: int | None, *, in_bytes: bool = False) -> None:
        self._label = label
        self._in_bytes = in_bytes
        self._total = total
        self._done = 0
        self._reported_at = time.monotonic()
        self._bar: Any = None  # rich's progress display; None without a terminal
        self._task: Any = None  # the ID of the one bar in that display

    def __enter__(self) -> Self:
        if sys.stderr.isatty():
            from rich import progress
            from rich.console import Console

            count = progress.DownloadColumn() if self._in_bytes else progress.MofNCompleteColumn()
            columns = (progress.TextColumn(self._label), progress.BarColumn(), count, progress.TimeRemainingColumn())
            self._bar = progress.Progress(*columns, console=Console(stderr=True))
            self._task = self._bar.add_task(self._label, total=self._total)
            self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.stop()

    def begin(self, total: int) -> None:
        """Set the total once it is known."""
        self._total = total
        if self._bar is not None:
            self._bar.update(self._task, total=total)

    def advance(self, count: int = 1) -> None:
        self._done += count
        if self._bar is not None:
            self._bar.advance(self._task, count)
        elif time.monotonic() - self._reported_at >= PLAIN_SECONDS:
            self._reported_at = time.monotonic()
            print(f"{self._label}: {self._done} of {self._total or '?'}", file=sys.stderr)
