"""Starts the keeper process (keeper_main.py), which renews a worker's lease while the worker is blocked."""

import math
import os
import pickle
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, final

from kvstore.client.logs import Logger
from kvstore.tasks.processes import keeper_main

log = Logger("kvstore.tasks.keeper")

RESTART_SECONDS: Final = 5.0  # the minimum time between two starts of the keeper process


@final
class Keeper:
    """`client_settings` returns the endpoints and the options of the worker's client."""

    def __init__(
        self,
        client_settings: Callable[[], tuple[str | Sequence[str], Mapping[str, Any]]],
        queues: Sequence[str],
        *,
        reports_starts: bool = True,
        blocked_seconds_max: float = keeper_main.BLOCKED_SECONDS_MAX,
    ) -> None:
        self.lease = 0  # the worker sets this once it has a lease
        self._client_settings = client_settings
        self._reports_starts = reports_starts
        self._blocked_seconds_max = blocked_seconds_max
        self._queues = queues
        self._process: subprocess.Popen[bytes] | None = None
        self._pipe = -1  # the descriptor of the keeper's standard input, once it is started
        self._started_at = -math.inf
        self._deadline = math.inf
        self._needs_heartbeats = False

    def pulse(self, deadline: float) -> None:
        """Tell the keeper process that the event loop is alive. `deadline` is when the next attempt times out.

        Starts the process if it is not running.
        """
        if getattr(sys, "frozen", False):
            return  # `sys.executable` is the program itself, so each worker would start another
        self._deadline = deadline
        try:
            if self._process is None and time.monotonic() - self._started_at > RESTART_SECONDS:
                self._start()
            if self._process is not None:
                os.write(self._pipe, keeper_main.PULSE.pack(self.lease, deadline, self._needs_heartbeats))
        except BlockingIOError:  # the pipe is full, because the keeper has been suspended for a long time
            pass
        except OSError as error:
            log.warning("keeper process is not running; restarting it", reason=str(error))
            self.close()

    def announce(self, deadline: float, needs_heartbeats: bool) -> None:
        """Tell the keeper process about an attempt before it starts, since the attempt may block the event loop."""
        starts_heartbeats = needs_heartbeats and not self._needs_heartbeats
        if starts_heartbeats:
            self._needs_heartbeats = True
        if starts_heartbeats or deadline < self._deadline:
            self.pulse(min(deadline, self._deadline))

    def close(self) -> None:
        process = self._process
        self._process = None
        if process is not None:
            with process:
                process.kill()

    def _start(self) -> None:
        self._started_at = time.monotonic()
        # The settings go through the pipe because they may contain a password.
        # They are pickled separately, so that the keeper need not import kvstore to read the rest.
        settings = pickle.dumps((*self._client_settings(), self._queues, self._reports_starts))
        self._process = subprocess.Popen(
            [sys.executable, "-P", keeper_main.__file__], bufsize=0, stdin=subprocess.PIPE, start_new_session=True
        )
        assert self._process.stdin is not None
        self._pipe = self._process.stdin.fileno()
        os.write(self._pipe, pickle.dumps((os.getpid(), self._blocked_seconds_max, sys.path, settings)))
        os.set_blocking(self._pipe, False)
