"""Divides a process's file descriptors, so that connections cannot take those that storage needs.

    0                                                                     the limit
    | clients ...................... | metrics | peers | storage only .......... |
                                     |<--------------- the reserve ------------->|

The kernel always assigns the lowest free number. So a listener needs no count of what the process has open: it closes a
new connection whose descriptor is not below the listener's ceiling, and the numbers above stay free for the others.

HTTP/1.1 needs a connection for each watch. Such connections leave the last eighth of the clients' share to gRPC and to
health checks (`http1_ceiling`).

A store that may keep more than 512 files open extends the part that only storage uses, at the clients' expense.

grpcio accepts connections by itself and can only limit their count. It therefore gets a fixed part of the clients'
share, and the ceilings of the other listeners are lower by that much.
"""

import resource
from contextlib import suppress
from enum import Enum
from typing import Final

RESERVE_MAX: Final = 2048  # maximum number of descriptors kept from clients; capped at half the limit
LIMIT_MAX: Final = 1 << 20  # Linux's usual maximum; it stands in for "unlimited"
_MACOS_LIMIT_MAX: Final = 10_240  # macOS reports no hard limit, but may refuse more than this
_STORE_FILES_RESERVED: Final = 512  # number of open store files that the reserve already covers
_STORE_FILES_DEFAULT_MAX: Final = 8192  # enough for 30 GB of compressed large values

_uses_grpcio = False
_store_files = 0  # the configured number of open store files, or 0 for the default


class Callers(Enum):
    """The kinds of caller that connect to a listener.

    Clients cannot use the reserved descriptors. Each value says how many sixteenths of the reserve that kind may use.
    """

    CLIENTS = 0
    METRICS = 2  # lets liveness probes pass even while clients are refused
    PEERS = 6


def limit() -> int:
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return LIMIT_MAX if soft < 0 else min(soft, LIMIT_MAX)  # a negative limit means unlimited


def raise_limit() -> None:
    """Raise the soft limit to the hard limit, as Go programs such as etcd do."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = LIMIT_MAX if hard < 0 else hard
    for soft in (highest, _MACOS_LIMIT_MAX):  # the macOS limit is a fallback in case `highest` is refused
        if limit() < soft:
            with suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def ceiling(callers: Callers) -> int:
    """Return the exclusive upper bound on descriptor numbers for connections from this kind of caller."""
    share = _clients_share()
    if _uses_grpcio:
        share -= share // 3  # the third that `lend_to_grpcio` gives away
    return share + _reserve() * callers.value // 16


def http1_ceiling() -> int:
    """Return the exclusive upper bound on descriptor numbers for HTTP/1.1 connections that may stay open."""
    return ceiling(Callers.CLIENTS) * 7 // 8


def lend_to_grpcio(callers: Callers) -> int:
    """Set descriptors aside for a grpcio server, and return its maximum number of connections."""
    global _uses_grpcio  # noqa: PLW0603 -- descriptors belong to the process
    _uses_grpcio = True
    return _reserve() // 4 if callers is Callers.PEERS else _clients_share() // 3


def set_store_files(count: int) -> None:
    """Set how many files the store should keep open, or 0 for the default. Call this before listening."""
    global _store_files  # noqa: PLW0603 -- descriptors belong to the process
    _store_files = count


def store_files_max() -> int:
    """Return how many files RocksDB may keep open. They fit into the descriptors that only storage uses."""
    default = min(max(limit() // 16, _STORE_FILES_RESERVED), _STORE_FILES_DEFAULT_MAX)
    in_reserve = min(_STORE_FILES_RESERVED, _reserve() * 3 // 8)  # the rest is for peers, metrics and other files
    from_clients = limit() // 2 - _reserve()  # clients keep half of all descriptors
    return min(_store_files or default, in_reserve + from_clients)


def _clients_share() -> int:
    extra_store_files = max(store_files_max() - _STORE_FILES_RESERVED, 0)
    return limit() - _reserve() - extra_store_files


def _reserve() -> int:
    return min(limit() // 2, RESERVE_MAX)
