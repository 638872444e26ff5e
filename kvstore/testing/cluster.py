"""A local cluster for tests that inject member failures and network partitions."""

import asyncio
import json
import os
import random
import shutil
import signal
import tempfile
from pathlib import Path
from typing import Final, Self, final

from kvstore.cli.local_cluster import (
    HOST,
    START_SECONDS,
    LocalCluster,
    LocalError,
    LocalMember,
    check_ports,
    exit_message,
)
from kvstore.client.background_loop import loop_thread
from kvstore.testing.network import Network
from kvstore.testing.stores import Address

PORTS: Final = range(20_000, 32_000)  # below the ephemeral port range
TRIES: Final = 20  # how many random port ranges are tried
POLL_SECONDS: Final = 0.05


@final
class Member:
    """One member process of a test cluster. Its data directory survives `kill`."""

    def __init__(self, member: LocalMember, cluster: LocalCluster) -> None:
        self._member = member
        self._cluster = cluster
        self.name = member.name
        self.address = Address(member.client_url.removeprefix("http://"))

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        self._signal(signal.SIGKILL)
        assert self._member.process is not None
        self._member.process.wait()

    def start(self) -> None:
        """Restart the member after `kill`. Wait until it responds and, if a majority is running, knows a leader."""
        self._member.start(self._cluster.initial_cluster)
        loop_thread().run(self._wait_until_ready())

    async def _wait_until_ready(self) -> None:
        member = self._member
        members = self._cluster.members
        running = [peer for peer in members if peer.exit_code is None]
        has_majority = len(running) > len(members) // 2
        async with asyncio.timeout(START_SECONDS):
            while member.exit_code is None:
                await member.poll()
                if member.status is not None and (member.status.leader or not has_majority):
                    return
                await asyncio.sleep(POLL_SECONDS)
        raise LocalError(exit_message(member))

    def pause(self) -> None:
        """Suspend the process with SIGSTOP. Its connections stay open, but it does not respond."""
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the process after `pause`."""
        self._signal(signal.SIGCONT)

    def _signal(self, number: signal.Signals) -> None:
        assert self._member.process is not None
        os.kill(self._member.process.pid, number)

    def __repr__(self) -> str:
        return f"Member({self.name}, {self.address})"


@final
class Cluster:
    """A cluster of local processes. Entering a `with` block starts it and waits until all members know a leader.

    `str(cluster)` is the comma-separated list of its client addresses.
    """

    def __init__(self, size: int) -> None:
        self._path = Path(tempfile.mkdtemp(prefix="kvstore-cluster-"))
        self._cluster = LocalCluster(size, self._path, _free_ports(size))
        self.members = [Member(member, self._cluster) for member in self._cluster.members]
        self._network = Network({member.name: _peer_port(member) for member in self._cluster.members})
        for member in self._cluster.members:
            # The member dials each peer through a relay of the network, which a partition can block.
            ports = self._network.ports_for(member.name)
            routes = {
                other.peer_url: f"http://{HOST}:{ports[other.name]}"
                for other in self._cluster.members
                if other is not member
            }
            member.program = ["-m", "kvstore.testing.member", json.dumps(routes)]

    @property
    def addresses(self) -> list[Address]:
        """The client addresses of all members."""
        return [member.address for member in self.members]

    def __str__(self) -> str:
        """Return the comma-separated addresses, as clients and ETCDCTL_ENDPOINTS accept them."""
        return ",".join(self.addresses)

    def leader(self) -> Member:
        """Wait for a reachable leader and return it."""
        leader = loop_thread().run(self._wait_for_leader())
        return next(member for member in self.members if member.name == leader.name)

    def partition(self, *members: Member) -> None:
        """Partition these members from the others, and wait until the majority side has a leader.

        Clients can still reach every member. A new partition replaces the previous one.
        """
        self._network.split([member.name for member in members])
        others = [member for member in self.members if member not in members]
        majority = others if len(others) > len(members) else members
        loop_thread().run(self._wait_for_agreement({member.name for member in majority}))

    def heal(self) -> None:
        """Remove the partition, and wait until the running members agree on a leader."""
        self._network.split([])
        loop_thread().run(
            self._wait_for_agreement({member.name for member in self._cluster.members if member.exit_code is None})
        )

    async def _wait_for_agreement(self, names: set[str]) -> None:
        """Wait until the named members agree on a leader that is one of them."""
        async with asyncio.timeout(START_SECONDS):
            while True:
                await self._cluster.poll()
                if _have_own_leader([member for member in self._cluster.members if member.name in names]):
                    return
                await asyncio.sleep(POLL_SECONDS)

    async def _wait_for_leader(self) -> LocalMember:
        async with asyncio.timeout(START_SECONDS):
            while True:
                await self._cluster.poll()
                if leader := self._cluster.leader():
                    return leader
                await asyncio.sleep(POLL_SECONDS)

    def __enter__(self) -> Self:
        self._cluster.start()
        try:
            loop_thread().run(self._cluster.wait_all())
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for member in self._cluster.members:
            if member.process is not None:
                member.process.kill()
                member.process.wait()
        self._network.close()
        shutil.rmtree(self._path, ignore_errors=True)


def _have_own_leader(members: list[LocalMember]) -> bool:
    """Return whether all these members report the same leader, and that leader is one of them."""
    leader_ids = set()
    for member in members:
        if member.status is None:
            return False
        leader_ids.add(member.status.leader)
    return len(leader_ids) == 1 and any(member.leads for member in members)


def _peer_port(member: LocalMember) -> int:
    return int(member.peer_url.rpartition(":")[2])


def _free_ports(size: int) -> int:
    """Return the first port of a free range with two ports per member."""
    for _ in range(TRIES):
        first = random.choice(PORTS)
        try:
            check_ports(size, first)
        except LocalError:
            continue
        return first
    raise LocalError(f"could not find {2 * size} consecutive free ports between {PORTS.start} and {PORTS.stop}")
