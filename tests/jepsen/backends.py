"""The backends that can host members, and which of them this machine supports."""

from __future__ import annotations

from tests.jepsen.containers import Containers
from tests.jepsen.network import Network
from tests.jepsen.probe import BACKENDS as NEEDS

BACKENDS: dict[str, type[Network]] = {one.backend: one for one in (Containers, Network)}  # the first is preferred
AUTO = "auto"


def choose(wanted: str, found: dict[str, str]) -> str | None:
    """Return the requested backend, or for "auto" the first usable one, or None. Print what any other one lacks."""
    for backend in BACKENDS if wanted == AUTO else [wanted]:
        reasons = dict.fromkeys(found[need] for need in NEEDS[backend] if found[need])
        if not reasons:
            print(f"backend   {backend}", flush=True)
            return backend
        print(f"{'SKIPPED' if wanted == AUTO else 'ERROR':<9} The backend {backend} cannot run on this machine.")
        for reason in reasons:
            print(f"          - {reason}", flush=True)
    return None
