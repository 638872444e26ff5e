"""The task that all systems run. It records when it was submitted and when it started, and has no dependencies."""

import itertools
import json
import os
import struct
import time
from collections.abc import Iterator

STAMPS = struct.Struct("<dd")


def note(sent: float) -> None:
    file = os.open(os.environ["BENCH_STAMPS"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    os.write(file, STAMPS.pack(sent, time.time()))
    os.close(file)


class Producer:
    """Times one batch of submissions, which ends after its seconds or its number of tasks."""

    def __init__(self, command: str) -> None:
        _, self._seconds, self._count_max, self.at_once = json.loads(command)
        self._numbers = itertools.count()
        self._counts: list[int] = []
        self._began = time.perf_counter()

    def submit_times(self) -> Iterator[float]:
        """Yield the current time for each task that one client submits, until the batch ends."""
        count = 0
        while next(self._numbers) < self._count_max:
            yield time.time()
            count += 1
            if time.perf_counter() - self._began >= self._seconds:
                break
        self._counts.append(count)

    def report(self) -> None:
        print(json.dumps([sum(self._counts), time.perf_counter() - self._began]), flush=True)
