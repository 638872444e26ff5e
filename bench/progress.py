"""Prints a line for each result. On a terminal, a status line also shows the running measurement."""

import statistics
import sys
import time
from typing import Any, Final, TextIO

from bench.report import FAILURES

CLEAR: Final = "\r\033[K"
NUMBERS: Final = [  # field, format
    ("rate", "{:>11,.0f}/s"),
    ("p50_ms", "p50 {:.2f}"),
    ("p99_ms", "p99 {:.2f} ms"),
    ("cpu_us", "CPU {:.1f} us/op"),
    ("rss_mb", "RSS {:.0f} MB"),
    ("restart_s", "first read after {:.2f} s"),
    ("gap_ms", "gap {:.0f} ms"),
    ("slowest_ms", "slowest {:.0f} ms"),
    ("generator_share", "generator {:.0%} of a core"),
]
BUSY: Final = 0.9  # of a core; a generator that uses more may be the bottleneck


class Progress:
    def __init__(self, out: TextIO = sys.stdout) -> None:
        self._out = out
        self._live = out.isatty()
        self._began = time.monotonic()

    def stage(self, name: str, number: int) -> None:
        self._print(f"{self._clock()} {name}, round {number}")

    def begin(self, system: str, name: str) -> None:
        if self._live:
            self._out.write(f"{CLEAR}{self._clock()} {system} {name} ... (Ctrl-C keeps the rest)")
            self._out.flush()

    def _clock(self) -> str:
        minutes, seconds = divmod(int(time.monotonic() - self._began), 60)
        return f"{minutes}:{seconds:02}"

    def finished(self, result: dict[str, Any]) -> None:
        self._print(f"  {result['system']:9} {result['measure']:16} {describe(result)}")

    def summarize(self, results: list[dict[str, Any]]) -> None:
        """Print a line for each system, with the medians of its turns."""
        for system in dict.fromkeys(result["system"] for result in results):
            turns = [result for result in results if result["system"] == system]
            summary = {name: value for turn in turns for name, value in turn.items()}
            for name, _ in NUMBERS:
                if name in summary:
                    summary[name] = statistics.median(turn[name] for turn in turns if name in turn)
            self.finished(summary)

    def end(self) -> None:
        if self._live:
            self._out.write(CLEAR)
            self._out.flush()

    def _print(self, text: str) -> None:
        self.end()
        print(text, file=self._out, flush=True)


def describe(result: dict[str, Any]) -> str:
    """Format a result as one line."""
    for kind in FAILURES:
        if kind in result:
            return f"{kind.replace('_', ' ')}: {' '.join(result[kind].split())[:300]}"
    parts = [form.format(result[name]) for name, form in NUMBERS if name in result]
    if result.get("generator_share", 0) > BUSY:
        parts.append("(the generator is the limit)")
    return "  ".join(parts)
