"""The keeper: a small process that stands in for its worker while a task holds the GIL or blocks the event loop.

The worker's event loop sends regular messages, called pulses, to the keeper. If the pulses stop while the worker is
alive and not suspended, the keeper renews the lease. It also takes over the worker's stream, with a capacity of zero,
to send the heartbeats (stand_in.py). The worker takes the stream back by reconnecting.

Most workers never block, so this file runs as a script, and imports nothing from kvstore until the client is needed.

The keeper notices a blocked worker in about a second, and gives up after five minutes.
"""

import math
import os
import pickle
import signal
import struct
import subprocess
import sys
import threading
import time
from contextlib import suppress
from typing import BinaryIO, Final, final

# The worker's regular "I am alive" message: its lease, the earliest deadline of the attempts on its event loop, and
# whether any attempt has a heartbeat timeout.
PULSE: Final = struct.Struct("!qd?")
BLOCKED_SECONDS: Final = 0.9  # the worker counts as blocked after this long without a pulse
BLOCKED_SECONDS_MAX: Final = 300.0  # after this long, the worker counts as hung and loses its tasks
POLL_SECONDS: Final = 0.2
INTERRUPT_SIGNAL: Final = signal.SIGURG  # interrupts an overdue task; SIGURG is ignored by default, and rarely used


@final
class Watched:
    """What the keeper knows about its worker."""

    def __init__(self, pid: int, blocked_seconds_max: float) -> None:
        self.pid = pid
        self._blocked_seconds_max = blocked_seconds_max
        self.lease = 0
        self.deadline = math.inf
        self.needs_heartbeats = False
        self.pulsed_at = time.monotonic()

    def read_pulses(self, pipe: BinaryIO) -> None:
        while len(pulse := pipe.read(PULSE.size)) == PULSE.size:
            self.lease, self.deadline, self.needs_heartbeats = PULSE.unpack(pulse)
            self.pulsed_at = time.monotonic()
        os._exit(0)  # the worker has closed the pipe

    @property
    def is_silent(self) -> bool:
        return time.monotonic() - self.pulsed_at > BLOCKED_SECONDS

    def is_blocked(self) -> bool:
        """Return whether the keeper must act for the worker. Exits this process if the worker has exited."""
        # Check the parent too, because a process that a task has forked may keep the pipe open after the worker exits.
        if os.getppid() != self.pid:
            os._exit(0)
        if not self.lease or not self.is_silent:
            return False
        is_hung = time.monotonic() - self.pulsed_at > self._blocked_seconds_max
        return not is_hung and not self._is_stopped()

    def interrupt_overdue(self) -> None:
        """If the worker's loop is blocked past an attempt's `run_timeout`, signal the worker to interrupt that task."""
        if self.is_silent and time.monotonic() > self.deadline:
            os.kill(self.pid, INTERRUPT_SIGNAL)

    def _is_stopped(self) -> bool:
        """Return whether a signal or a debugger has suspended the worker."""
        with suppress(OSError):
            if sys.platform != "linux":
                ps = subprocess.run(["ps", "-ostate=", f"-p{self.pid}"], capture_output=True, check=False)
                return b"T" in ps.stdout
            with open(f"/proc/{self.pid}/stat", "rb") as file:
                # The file reads "PID (COMMAND) STATE ...". T is stopped by a signal, and t by a debugger.
                _, _, after_command = file.read().rpartition(b")")
                state = after_command.split()[0]
                return state in (b"T", b"t")
        return False


def main() -> None:
    # Ignore these signals, because a stopping worker still needs this process during its grace period.
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)

    pid, blocked_seconds_max, import_path, settings = pickle.load(sys.stdin.buffer)
    sys.path[:] = import_path
    worker = Watched(pid, blocked_seconds_max)
    threading.Thread(target=worker.read_pulses, args=(sys.stdin.buffer,), daemon=True).start()
    while not (worker.is_blocked() or worker.needs_heartbeats):
        time.sleep(POLL_SECONDS)
    # Imported late, because the client accounts for most of this process's memory.
    from kvstore.tasks.processes.stand_in import run

    run(worker, *pickle.loads(settings))


if __name__ == "__main__":
    with suppress(EOFError):
        main()
