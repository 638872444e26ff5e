"""Free loopback ports for test servers.

The ports are below the kernel's ephemeral range, so a restarted member finds its port still free. Each worker of a
parallel test run has its own range.
"""

import os
import socket
from itertools import count
from typing import Final

_FIRST: Final = 12_000
_SPAN: Final = 5_000  # ports per worker; four ranges end at 32,000, and Linux's ephemeral ports begin at 32,768
_WORKER: Final = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % 4
_next = count(os.getpid() * 101)  # depends on the PID, so that concurrent test runs start at different ports


def free_ports(number: int) -> list[int]:
    """Return ports on which nothing listens. A port is reused only after the whole range has been tried."""
    ports: list[int] = []
    while len(ports) < number:
        port = _FIRST + _WORKER * _SPAN + next(_next) % _SPAN
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        ports.append(port)
    return ports


def ports_in_a_row(number: int) -> int:
    """Find `number` consecutive free ports, and return the first."""
    while True:
        ports = free_ports(number)
        if ports[-1] - ports[0] == number - 1:
            return ports[0]
