"""Divides a process's file descriptors, so that connections cannot take those that storage needs.

    0                                                                     the limit
    | clients ...................... | metrics | peers | storage only .......... |
                                     |<--------------- the reserve ------------->|

The kernel always assigns the lowest free number. So a listener needs no count of what the process has open: it closes a
new connection whose descriptor is not below the listener's ceiling, and the numbers above stay free for the others.

grpcio accepts connections by itself and can only limit their count. It therefore gets a fixed part of the clients'
share, and the ceilings of the other listeners are lower by that much.
"""

import resource
from contextlib import suppress
from enum import Enum
from typing import Final

RESERVE_MAX: Final = 2048  # the reserve is half of a limit that is below twice this number
LIMIT_MAX: Final = 1 << 20  # Linux's usual maximum; it stands in for "unlimited"
_MACOS_LIMIT_MAX: Final = 10_240  # macOS reports no hard limit, but may refuse more than this
_STORE_FILES_MAX: Final = 512

_uses_grpcio = False


class Callers(Enum):
    """Who connects to a listener. The value is how many sixteenths of the reserve these connections may enter."""

    CLIENTS = 0
    METRICS = 2  # so that liveness probes pass while clients are refused
    PEERS = 6


def limit() -> int:
    soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return LIMIT_MAX if soft < 0 else min(soft, LIMIT_MAX)


def raise_limit() -> None:
    """Raise the soft limit to the hard limit, as Go programs such as etcd do."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    for wanted in (LIMIT_MAX if hard < 0 else hard, _MACOS_LIMIT_MAX):
        if limit() < wanted:
            with suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def ceiling(callers: Callers) -> int:
    """Return the lowest descriptor that a connection of these callers must not have."""
    share = limit() - _reserve()
    return share - (share // 3 if _uses_grpcio else 0) + _reserve() * callers.value // 16


def lend_to_grpcio(callers: Callers) -> int:
    """Set descriptors aside for a server of grpcio, and return how many connections it may accept."""
    global _uses_grpcio  # noqa: PLW0603 -- descriptors belong to the process
    _uses_grpcio = True
    return _reserve() // 4 if callers is Callers.PEERS else (limit() - _reserve()) // 3


def store_files_max() -> int:
    """Return how many files RocksDB may keep open. They fit into the part of the reserve that only storage uses."""
    return min(_STORE_FILES_MAX, _reserve() * 3 // 8)


def _reserve() -> int:
    return min(limit() // 2, RESERVE_MAX)
