"""The client workloads, one module each. base.py has the shared code.

A run has one of these, or any *programs*: the workloads of tests/support/workloads, which the simulator also runs.
"""

from collections.abc import Callable

from tests.jepsen.workloads.append import Append
from tests.jepsen.workloads.base import Workload
from tests.jepsen.workloads.counter import Counter
from tests.jepsen.workloads.increments import Increments
from tests.jepsen.workloads.lease import Lease
from tests.jepsen.workloads.lock import Lock
from tests.jepsen.workloads.queue import Queue
from tests.jepsen.workloads.reads import Reads
from tests.jepsen.workloads.register import Register
from tests.jepsen.workloads.set import Set
from tests.jepsen.workloads.ttl import Ttl
from tests.jepsen.workloads.watch import Watch
from tests.support.workloads import NAMES, load

CLIENTS: dict[str, Callable[[], Workload]] = {
    "register": Register,
    "append": Append,
    "set": Set,
    "counter": Counter,
    "queue": Queue,
    "reads": Reads,
    "lock": Lock,
    "lease": Lease,
    "watch": Watch,
    "increments": Increments,
    "ttl": Ttl,
}
WORKLOADS = (*CLIENTS, "tasks", "topics", "workflows")  # those of the matrix
ALIASES = {"topics": "subscriptions"}


def runnable_programs() -> list[str]:
    return [name for name in NAMES if not load(name).requires]


def programs_of(workload: str) -> list[str]:
    return [] if workload in CLIENTS else list(dict.fromkeys(ALIASES.get(name, name) for name in workload.split(",")))


def clients_of(workload: str) -> str:
    """Programs record no calls, so `register` runs beside them, for the verdicts on revisions and availability."""
    return workload if workload in CLIENTS else "register"


def is_newer_than_etcd(workload: str) -> bool:
    """Return whether neither etcd nor our early releases can run the workload."""
    return workload in ("increments", "ttl") or workload not in CLIENTS


def is_pruned(workload: str) -> bool:
    """Return whether the store is compacted all the time, with a retention policy that keeps no compacted history."""
    return "subscriptions" in programs_of(workload)
