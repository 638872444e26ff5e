"""Free loopback ports for test servers.

The ports are below the kernel's ephemeral range, and belong to the process that took them until it exits. So a
restarted member finds its port still free, however many workers and test runs share the machine.
"""

import fcntl
import os
import socket
from itertools import count
from typing import Final

_FIRST: Final = 12_000
_SPAN: Final = 20_000  # Linux's ephemeral ports begin at 32,768
# A lock on byte n of this file is a claim to port n. Its folder is fixed, because test runs may differ in TMPDIR.
_CLAIMS: Final = os.open(f"/tmp/kvstore-test-ports-{os.getuid()}", os.O_RDWR | os.O_CREAT, 0o600)
_next = count(os.getpid() * 1009)  # processes start far apart, so that each finds consecutive ports


def free_ports(number: int) -> list[int]:
    """Return ports on which nothing listens. A port is reused only after the whole range has been tried."""
    ports: list[int] = []
    for _ in range(_SPAN):
        if len(ports) == number:
            return ports
        port = _FIRST + next(_next) % _SPAN
        with socket.socket() as probe:
            try:
                fcntl.lockf(_CLAIMS, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        ports.append(port)
    raise OSError("all ports are in use, or claimed by other test processes")


def ports_in_a_row(number: int) -> int:
    """Find `number` consecutive free ports, and return the first."""
    while True:
        ports = free_ports(number)
        if ports[-1] - ports[0] == number - 1:
            return ports[0]
