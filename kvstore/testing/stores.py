"""Provides a fresh store for each test within milliseconds.

The stores run in a separate process, so a test can freeze the clock or patch sockets. That process starts stores ahead
of time, and exits with the test session.
"""

import gc
import shutil
import subprocess
import sys
import tempfile
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, Self, final

PRESTARTED: Final = 4  # the number of stores kept ready, for tests that finish faster than a store starts
RAM_DISK: Final = Path("/dev/shm")  # a RAM disk for the stores' data, so that tests do not wait for a real disk
RAM_DISK_FREE_BYTES: Final = 1 << 30  # the free space required to use RAM_DISK
GC_THRESHOLDS: Final = (10_000, 5, 5)  # with Python's defaults, garbage collection takes a tenth of the startup time


@final
class Address(str):
    """A store's address: a `str` such as "127.0.0.1:40001"."""

    __slots__ = ()

    @property
    def host(self) -> str:
        """The host, such as "127.0.0.1"."""
        return self.partition(":")[0]

    @property
    def port(self) -> int:
        """The port number."""
        return int(self.partition(":")[2])

    @property
    def url(self) -> str:
        """The address as an http:// URL."""
        return f"http://{self}"


@final
class Stores:
    """Controls the process that runs the stores."""

    _process: subprocess.Popen[str]  # started by `__enter__`

    def __enter__(self) -> Self:
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", "kvstore.testing.stores"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,  # so that Ctrl-C reaches only the test process
        )
        return self

    def next(self) -> Address:
        """Return the address of a new store, and stop the previous one."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print("next", file=self._process.stdin, flush=True)
        address = self._process.stdout.readline().strip()
        if not address:
            raise RuntimeError("the process that runs the test stores exited; see its stderr")
        return Address(address)

    def __exit__(self, *_: object) -> None:
        self._process.communicate()  # closes the process's stdin, which makes it exit


def main() -> None:
    """Print the address of a new store for each line of stdin, until it is closed."""
    # Imported late, because the test process imports this module too and needs no server.
    from kvstore.embedded import Member

    def start() -> Member:
        # A single member elects itself after one heartbeat interval, so a short interval makes it start quickly.
        member = Member(heartbeat_interval="20", election_timeout="100")
        member.start()
        return member

    if RAM_DISK.is_dir() and shutil.disk_usage(RAM_DISK).free >= RAM_DISK_FREE_BYTES:
        tempfile.tempdir = str(RAM_DISK)
    gc.set_threshold(*GC_THRESHOLDS)
    with ThreadPoolExecutor(PRESTARTED + 1) as threads:  # the extra thread stops the previous store
        in_use: Member | None = None
        ready = deque(threads.submit(start) for _ in range(PRESTARTED))
        for _ in sys.stdin:
            if in_use is not None:
                threads.submit(in_use.stop)
            in_use = ready.popleft().result()
            print(in_use.address, flush=True)
            ready.append(threads.submit(start))
        for unused in ready:
            unused.result().stop()
        if in_use is not None:
            in_use.stop()


if __name__ == "__main__":
    main()
