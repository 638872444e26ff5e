"""The base class of faults, and the system that they act on."""

from __future__ import annotations

import contextlib
import random
import threading
from dataclasses import dataclass, field
from typing import Any

import grpc

from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from tests.jepsen.disk import Disk
from tests.jepsen.network import Network
from tests.support.cluster import Cluster, Member

HOW_MANY = ("one", "leader", "minority", "majority", "all")


@dataclass
class System:
    """The network, cluster and disks that faults act on. The members run inside this context manager."""

    network: Network
    cluster: Cluster
    disks: dict[str, Disk] = field(default_factory=dict)  # by member name, if a fault needs disks
    relays: Any = None  # the `Relays` through which the clients connect, if a fault needs them

    def __enter__(self) -> System:
        self.cluster.__enter__()
        return self

    def __exit__(self, *raised: Any) -> None:
        for disk in self.disks.values():
            disk.wake()  # a process that is blocked on a frozen disk cannot be killed
        self.cluster.__exit__(*raised)

    @property
    def names(self) -> list[str]:
        return [member.name for member in self.cluster.members]


def push(members: list[Member], seconds: float = 1.0, size: int = 64 << 10, count: int = 1) -> None:
    """Send `count` concurrent puts to make the members' logs grow. Failures are ignored."""
    request = rpc_pb2.PutRequest(key=b"push", value=bytes(size))
    for member in members:
        stub = rpc_pb2_grpc.KVStub(member.channel)
        with contextlib.suppress(grpc.RpcError):
            for call in [stub.Put.future(request, timeout=seconds) for _ in range(count)]:
                call.result()
            return


class Fault:
    """A fault. `begin` injects it and `end` removes it. `bites` and `healed` check that each step has worked."""

    needs: tuple[str, ...] = ()
    layer = ""  # faults of different layers may overlap; "" means that the fault runs alone
    ours = False  # whether the fault works only on kvstore members, and not on etcd
    leaves_majority = False  # whether a majority keeps running and stays connected at full speed
    flags: tuple[str, ...] = ()  # flags that all members need for this fault
    members_min = 3  # the smallest cluster in which the fault can be injected
    members_for_majority = 3  # the smallest cluster in which `leaves_majority` holds

    def __init__(self, system: System, rng: random.Random) -> None:
        self.system = system
        self.rng = rng

    @classmethod
    def leaves_majority_of(cls, members: int) -> bool:
        return cls.leaves_majority and members >= cls.members_for_majority

    def begin(self) -> str:
        """Inject the fault, and return a few words on what was done to which members."""
        raise NotImplementedError

    def bites(self) -> str:
        """Return an empty string if the fault has taken effect, or else what was observed instead."""
        raise NotImplementedError

    def end(self) -> None:
        raise NotImplementedError

    def healed(self) -> str:
        """Return an empty string if the fault has no remaining effect, or else a description of that effect."""
        raise NotImplementedError

    def pick(self, how_many: str) -> list[Member]:
        """Pick members, preferring running ones. `how_many` is a word from HOW_MANY, such as "minority"."""
        members = self.system.cluster.members
        running = self.system.cluster.running or members
        if how_many == "leader":
            return [self.system.cluster.leader() or self.rng.choice(running)]
        count = {"one": 1, "minority": (len(members) - 1) // 2, "majority": len(members) // 2 + 1, "all": len(members)}
        return self.rng.sample(running, min(count[how_many], len(running)))


class Repeated(Fault):
    """A fault that calls `again` in a loop on its own thread. `end` stops the loop, and re-raises its error if any."""

    def begin(self) -> str:
        what = self.prepare()
        self._over = threading.Event()
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()
        return what

    def prepare(self) -> str:
        raise NotImplementedError

    def again(self) -> None:
        raise NotImplementedError

    def pause(self, low: float, high: float) -> None:
        """Sleep for a random number of seconds between the bounds, but return early if the fault has ended."""
        self._over.wait(self.rng.uniform(low, high))

    def _run(self) -> None:
        try:
            while not self._over.is_set():
                self.again()
        except BaseException as error:  # `end` re-raises it
            self._error = error

    def end(self) -> None:
        self._over.set()
        self._thread.join()
        if self._error is not None:
            raise self._error


@dataclass
class Told:
    """The record of an injected fault, for the report. Times are seconds from the start of the run."""

    name: str
    what: str
    began: float
    ended: float = 0.0
    beside: str = ""  # the name of an overlapping fault, if any
    unavailable: float = field(default=0.0)  # the longest time without an acknowledged operation, in seconds
