"""Workload: the schedule of the clients' requests, drawn before the simulation starts.

Only a few registers are in use at a time, so that operations conflict. The set changes every few seconds, so that each
register's history stays short enough for the linearizability check.
"""

from typing import Final, NamedTuple

from raft.types import NodeId
from tests.sim.raft.clock import SECOND
from tests.sim.raft.history import READ, SWAP, WRITE
from tests.sim.raft.options import Options
from tests.sim.raft.rng import SimRng

_REGISTERS: Final = 4  # the number of registers in use at a time
PERIOD: Final = 3 * SECOND  # how long a set of registers is in use


class Request(NamedTuple):
    at: int
    number: int  # the request's number, which is also the value that it writes
    node_id: NodeId  # the node that gets the request
    kind: str
    register: int
    expected: int | None


def draw_requests(options: Options) -> list[Request]:
    rng = SimRng(options.seed, "workload")
    gap = SECOND / (options.writes + options.reads)
    share = options.reads / (options.writes + options.reads)
    requests: list[Request] = []
    written: dict[int, list[int]] = {}
    at = rng.exponential(gap)
    while at < options.safety:
        number = len(requests) + 1
        register = at // PERIOD * _REGISTERS + rng.below(_REGISTERS)
        node_id = rng.choice(options.nodes)
        kind = READ
        expected = None
        if not rng.chance(share):
            values = written.setdefault(register, [0])
            kind = WRITE
            if rng.chance(0.3):
                kind = SWAP
                expected = rng.choice(values[-4:])
            values.append(number)
        requests.append(Request(at, number, node_id, kind, register, expected))
        at += rng.exponential(gap)
    return requests
