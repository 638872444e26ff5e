"""Divides a process's file descriptors, so that connections cannot take those that storage needs.

    0                                                                     the limit
    | clients ...................... | metrics | peers | storage only .......... |
                                     |<--------------- the reserve ------------->|

The kernel always assigns the lowest free number. So a listener needs no count of what the process has open: it closes a
new connection whose descriptor is not below the listener's ceiling, and the numbers above stay free for the others.

With a limit of 8,192, the reserve is 2,048, and the ceilings are:

    5,376    HTTP/1.1, which needs a connection for each watch, and must leave room for gRPC and health checks
    6,144    all clients
    6,400    metrics, so that liveness probes pass even while clients are refused
    6,912    peers

A store that may keep more than 512 files open extends the part that only storage uses, at the clients' expense.

grpcio accepts connections by itself and can only limit their count. For clients, it gets a fixed part of their share.
For peers, it gets the peers' part of the reserve. In either case, all ceilings drop by its part of the clients' share.
"""

import os
import resource
from contextlib import suppress
from enum import Enum, auto
from typing import Final

RESERVE_MAX: Final = 2048  # maximum number of descriptors kept from clients; capped at half the limit
LIMIT_MAX: Final = 1 << 20  # Linux's usual maximum; it stands in for "unlimited"
_MACOS_LIMIT_MAX: Final = 10_240  # macOS reports no hard limit, but may refuse more than this
_STORE_FILES_RESERVED: Final = 512  # number of open store files that the reserve already covers
_STORE_FILES_DEFAULT_MAX: Final = 8192  # enough for 30 GB of compressed large values

# Parts of the reserve. The rest of it is for the log and other files.
_METRICS_OF_RESERVE: Final = 1 / 8
_PEERS_OF_RESERVE: Final = 1 / 4
_STORE_OF_RESERVE: Final = 3 / 8
# Parts of the clients' share
_HTTP1_OF_CLIENTS: Final = 7 / 8
_GRPCIO_OF_CLIENTS: Final = 1 / 3
# Parts of the limit
_WITHHELD_OF_LIMIT_MAX: Final = 1 / 2  # the most that the reserve and the store together may keep from clients
_STORE_DEFAULT_OF_LIMIT: Final = 1 / 16
# Part of the descriptors that are not in use
_LOG_OF_FREE: Final = 1 / 4

_uses_grpcio = False
_store_files = 0  # the configured number of open store files, or 0 for the default


class Callers(Enum):
    """The kinds of caller that connect to a listener."""

    CLIENTS = auto()
    METRICS = auto()
    PEERS = auto()


# How far each kind's ceiling reaches into the reserve
_USABLE_RESERVE: Final = {
    Callers.CLIENTS: 0.0,
    Callers.METRICS: _METRICS_OF_RESERVE,
    Callers.PEERS: _METRICS_OF_RESERVE + _PEERS_OF_RESERVE,
}


def limit() -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return LIMIT_MAX if soft < 0 else min(soft, LIMIT_MAX)  # a negative limit means unlimited


def raise_limit() -> None:
    """Raise the soft limit to the hard limit, as Go programs such as etcd do."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = LIMIT_MAX if hard < 0 else hard
    _try_raise_limit(highest, hard)
    _try_raise_limit(_MACOS_LIMIT_MAX, hard)  # matters only if `highest` was refused


def _try_raise_limit(soft: int, hard: int) -> None:
    if limit() < soft:
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def ceiling(callers: Callers) -> int:
    """Return the exclusive upper bound on descriptor numbers for connections from this kind of caller."""
    share = _clients_share()
    if _uses_grpcio:
        share -= int(share * _GRPCIO_OF_CLIENTS)
    return share + int(_reserve() * _USABLE_RESERVE[callers])


def http1_ceiling() -> int:
    """Return the exclusive upper bound on descriptor numbers for HTTP/1.1 connections that may stay open."""
    return int(ceiling(Callers.CLIENTS) * _HTTP1_OF_CLIENTS)


def lend_to_grpcio(callers: Callers) -> int:
    """Set descriptors aside for a grpcio server, and return its maximum number of connections."""
    global _uses_grpcio  # noqa: PLW0603 -- descriptors belong to the process
    _uses_grpcio = True
    if callers is Callers.PEERS:
        return int(_reserve() * _PEERS_OF_RESERVE)
    return int(_clients_share() * _GRPCIO_OF_CLIENTS)


def set_store_files(count: int) -> None:
    """Set how many files the store should keep open, or 0 for the default. Call this before listening."""
    global _store_files  # noqa: PLW0603 -- descriptors belong to the process
    _store_files = count


def store_files_max() -> int:
    """Return how many files RocksDB may keep open. They fit into the descriptors that only storage uses.

    limit     default    from the reserve    from clients, at most    result
    1,024         512                 192                        0       192
    8,192         512                 512                    2,048       512
    65,536      4,096                 512                   30,720     4,096
    """
    requested = _store_files or _default_store_files()
    # The fraction applies only if a low limit has shrunk the reserve.
    from_reserve = min(int(_reserve() * _STORE_OF_RESERVE), _STORE_FILES_RESERVED)
    from_clients_max = int(limit() * _WITHHELD_OF_LIMIT_MAX) - _reserve()
    available = from_reserve + from_clients_max
    return min(requested, available)


def log_files_max() -> int:
    """Return how many files of the log may stay open for a member that catches up. This shrinks as clients connect."""
    try:
        used = len(os.listdir("/dev/fd"))
    except OSError:
        used = ceiling(Callers.PEERS)
    return int((limit() - used) * _LOG_OF_FREE)


def _default_store_files() -> int:
    count = max(int(limit() * _STORE_DEFAULT_OF_LIMIT), _STORE_FILES_RESERVED)
    return min(count, _STORE_FILES_DEFAULT_MAX)


def _clients_share() -> int:
    """Return what is left after the reserve, and after the store's files that the reserve does not cover."""
    extra_store_files = max(store_files_max() - _STORE_FILES_RESERVED, 0)
    return limit() - _reserve() - extra_store_files


def _reserve() -> int:
    return min(int(limit() * _WITHHELD_OF_LIMIT_MAX), RESERVE_MAX)
