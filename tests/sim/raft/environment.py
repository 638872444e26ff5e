"""Environment: what all processes of one run share.

These are the options, the clock, the random numbers and the network, and everything that observes the run: the checker,
the clients' history, the counters of rare situations (marks.py) and the trace.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final

from raft.core.invariants import Moment
from raft.core.ports import LogReader, Tracer
from raft.core.state import Raft
from raft.messages import Message
from raft.types import NO_NODE, NodeId, Role
from tests.sim.raft.checker import SimChecker
from tests.sim.raft.clock import SimClock
from tests.sim.raft.disk import SimDisk
from tests.sim.raft.history import History
from tests.sim.raft.marks import Marks
from tests.sim.raft.network import SimNetwork
from tests.sim.raft.options import Options
from tests.sim.raft.trace import Trace

PROPOSAL_BYTES_MAX: Final = 4096  # maximum bytes of proposals that a process handles in one driver iteration
_HASH_MASK: Final = 2**64 - 1


class Environment:
    def __init__(
        self, options: Options, trace: Trace | None, tracer: Tracer, deliver: Callable[[Message], None]
    ) -> None:
        """`tracer` gets the trace events of all nodes. `deliver` is called with each message when it arrives."""
        self.options = options
        self.clock = SimClock()
        self.marks = Marks()
        self.trace = trace
        self.tracer = tracer
        self.injected: Counter[str] = Counter()
        self.history = History()
        self.checker = SimChecker(PROPOSAL_BYTES_MAX, options.configuration)
        self.hash = options.seed  # a hash of everything that has happened in the run
        self.leader_id: NodeId = NO_NODE  # the node that became leader last
        self.network = SimNetwork(options, self.clock, self.injected, deliver)
        self.timing = options.stream("timing")
        self.disks: dict[NodeId, LogReader] = {}  # the durable log of each process
        self.calm = False  # no more faults are injected

    def sync_time(self, disk: SimDisk) -> int:
        delay = self.options.sync_delay
        time = (delay >> 1) + int(self.timing.random() * delay)
        if disk.slow_until > self.clock.now:
            time += int(self.timing.random() * (disk.slow_until - self.clock.now))
        return time

    def apply_time(self) -> int:
        if self.calm:
            return 0  # in the final phase without faults, measure only the time that Raft needs
        return int(self.timing.random() * 2 * self.options.apply_delay)

    def after_turn(self, before: Moment | None, r: Raft) -> None:
        """Check the invariants of the whole cluster after an iteration of a node's driver."""
        log = r.log
        if r.role is Role.FOLLOWER and log.commit_index > self.checker.commit_index:
            self.marks.hit("committed_by_follower")
        self.checker.check(r, self.disks)
        self.checker.configured(r)
        self.checker.bounds(r)
        now = (
            self.hash,
            self.clock.now,
            r.node_id,
            r.term,
            r.role,
            log.commit_index,
            log.last_index,
            log.applied_index,
        )
        self.hash = hash(now) & _HASH_MASK
        self.marks.turned(before, r)
