"""The task that all systems run. It records when it was submitted and when it started, and has no dependencies."""

import os
import struct
import sys
import time
from collections.abc import Iterator

STAMPS = struct.Struct("<dd")


def note(sent: float) -> None:
    file = os.open(os.environ["BENCH_STAMPS"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    os.write(file, STAMPS.pack(sent, time.time()))
    os.close(file)


class Producer:
    """Times a program that submits tasks. Its arguments are the seconds, the concurrency, and the pause in seconds."""

    def __init__(self) -> None:
        self._seconds = float(sys.argv[1])
        self.at_once = int(sys.argv[2])
        self.pause = float(sys.argv[3])
        self._counts: list[int] = []
        self._began = time.perf_counter()

    def submit_times(self) -> Iterator[float]:
        """Yield the current time for each task that one client submits, until the seconds are over."""
        count = 0
        while time.perf_counter() - self._began < self._seconds:
            yield time.time()
            count += 1
        self._counts.append(count)

    def report(self) -> None:
        print(sum(self._counts), time.perf_counter() - self._began)
