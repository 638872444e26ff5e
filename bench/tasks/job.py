"""The task that all systems run. It records when it was submitted and when it started, and has no dependencies."""

import os
import struct
import sys
import time

STAMPS = struct.Struct("<dd")


def note(sent: float) -> None:
    file = os.open(os.environ["BENCH_STAMPS"], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    os.write(file, STAMPS.pack(sent, time.time()))
    os.close(file)


def wanted() -> tuple[int, int, float]:
    """Return a producer's arguments: the number of tasks, the concurrency, and the pause between tasks in seconds."""
    return int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
