"""The client workloads, one module each. base.py has the shared code."""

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
from tests.jepsen.workloads.tasks import Tasks
from tests.jepsen.workloads.topics import Topics
from tests.jepsen.workloads.ttl import Ttl
from tests.jepsen.workloads.watch import Watch
from tests.jepsen.workloads.workflows import Workflows

WORKLOADS: dict[str, Callable[[], Workload]] = {
    "register": Register,
    "append": Append,
    "set": Set,
    "counter": Counter,
    "queue": Queue,
    "reads": Reads,
    "lock": Lock,
    "lease": Lease,
    "watch": Watch,
    "tasks": Tasks,
    "topics": Topics,
    "increments": Increments,
    "ttl": Ttl,
    "workflows": Workflows,
}
# Neither etcd nor our early releases can run these.
NEWER_THAN_ETCD = ("tasks", "topics", "increments", "ttl", "workflows")
PRUNED = ("topics",)  # these run with a retention policy that keeps no compacted history
