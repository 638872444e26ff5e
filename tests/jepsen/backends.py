"""The backends that can host members, and which of them this machine supports."""

from __future__ import annotations

from tests.jepsen.containers import Containers
from tests.jepsen.network import Network
from tests.jepsen.probe import BACKENDS as NEEDS
from tests.jepsen.probe import missing

BACKENDS: dict[str, type[Network]] = {one.backend: one for one in (Containers, Network)}  # the first is preferred
AUTO = "auto"


def choose(wanted: str, found: dict[str, str]) -> str | None:
    """Return the requested backend, or for "auto" the first usable one, or None. Print why any backend is skipped."""
    for backend in BACKENDS if wanted == AUTO else [wanted]:
        why = missing(NEEDS[backend], found)
        if not why:
            print(f"backend   {backend}", flush=True)
            return backend
        print(f"SKIPPED   backend {backend}: {why}", flush=True)
    return None
