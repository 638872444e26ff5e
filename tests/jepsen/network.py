"""A network of namespaces: one for each node, joined by a bridge in a namespace of its own.

    with Network(["m1", "m2", "m3", "clients"]) as network:
        network.enter("m1")               # a prefix that runs a command on m1
        network.cut({("m1", "m2")})       # packets from m1 no longer reach m2
        network.delivered(network.names)  # sends datagrams, and counts arrivals for each pair
        network.heal()

The harness has its own address, which no fault affects, so it can observe members that are partitioned. Firewall rules
live in the receiver's namespace. Rules, links and processes are removed with the namespaces (tests.jepsen.guard).
Addresses are in 198.18.0.0/16, which is reserved for tests (RFC 2544).
"""

from __future__ import annotations

import contextlib
import errno
import functools
import itertools
import os
import select
import socket
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Self

from tests.jepsen.guard import NAMESPACES, Guarded
from tests.support.cluster import Member
from tests.support.nursery import enter_network

Pair = tuple[str, str]  # sender, receiver
ARRIVAL_SECONDS = 0.3


class NetworkError(Exception):
    """A command that sets the network up or changes it has failed."""


def run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
    if done.returncode:
        raise NetworkError(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout


class Network(Guarded):
    backend = "netns"

    def __init__(self, names: list[str]) -> None:
        super().__init__()
        self.names = names
        self._third = 0
        self._claim: socket.socket | None = None
        self.address: dict[str, str] = {}
        self.code: Path | None = None  # the directory whose code the members usually run; None for the harness's code

    def __enter__(self) -> Self:
        self.guard()
        try:
            self._number()
            self._make()
            for name in self.names:
                # Turn off ICMP rate limiting. Otherwise some peers would get no rejection, and REJECT would act as
                # DROP.
                unlimited = Path("/proc/sys/net/ipv4/icmp_ratemask")
                self.inside(name, functools.partial(unlimited.write_text, "0"))
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        super().close()
        if self._claim is not None:
            self._claim.close()
            self._claim = None

    def _reserve(self, third: int) -> bool:
        """Try to reserve a subnet, so that no concurrent run takes it.

        The reservation is an abstract socket name, which the kernel frees if this process dies.
        """
        self._claim = self._claim or socket.socket(socket.AF_UNIX)
        try:
            self._claim.bind(f"\0kvstore-jepsen-{third}")
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return False
        return True

    def _number(self) -> None:
        taken = run("ip", "-4", "route", "show", "table", "all")
        thirds = itertools.islice(itertools.cycle(range(16, 256)), os.getpid() % 240, None)
        self._third = next(third for third in thirds if f" 198.18.{third}." not in taken and self._reserve(third))
        self.address = {name: f"198.18.{self._third}.{number}" for number, name in enumerate(self.names, 1)}

    def _make(self) -> None:
        """Create a namespace in /run/netns for each node, and link the nodes to each other and to the harness."""
        switch = self._name("switch")
        run("ip", "netns", "add", switch)
        run("ip", "-n", switch, "link", "add", "bridge0", "type", "bridge")
        run("ip", "-n", switch, "link", "set", "bridge0", "up")
        self._reach(switch, "bridge0")
        for number, name in enumerate(self.names, 1):
            namespace = self._name(name)
            run("ip", "netns", "add", namespace)
            run(
                *("ip", "-n", namespace, "link", "add", "eth0"),
                *("type", "veth", "peer", "name", f"to{number}", "netns", switch),
            )
            run("ip", "-n", namespace, "address", "add", f"{self.address[name]}/24", "dev", "eth0")
            run("ip", "-n", namespace, "link", "set", "eth0", "up")
            run("ip", "-n", namespace, "link", "set", "lo", "up")
            run("ip", "-n", switch, "link", "set", f"to{number}", "master", "bridge0", "up")

    def _reach(self, namespace: str, bridge: str) -> None:
        """Link the harness to a bridge in another namespace.

        The harness gets its address by a route, and the link itself has none: Chromium aborts its requests whenever
        an address of the machine appears or disappears, which would fail the tests of the web UI.
        """
        subnet = f"198.18.{self._third}"
        run("ip", "link", "add", self.prefix, "type", "veth", "peer", "name", "harness", "netns", namespace)
        with contextlib.suppress(FileNotFoundError):  # the kernel has no IPv6
            Path("/proc/sys/net/ipv6/conf", self.prefix, "disable_ipv6").write_text("1")
        run("ip", "link", "set", self.prefix, "up")
        run("ip", "route", "add", "local", f"{subnet}.254", "dev", self.prefix)
        run("ip", "route", "add", f"{subnet}.0/24", "dev", self.prefix, "src", f"{subnet}.254")
        run("ip", "-n", namespace, "link", "set", "harness", "master", bridge, "up")

    def member(self, name: str, *arguments: Any) -> Member:
        """Create a Member that runs in the node's namespace. The arguments are those of Member."""
        member = Member(name, *arguments)
        member.wrapper = self.enter(name)
        return member

    def use_code(self, member: Member, code: Path | None) -> None:
        """Make the member run the code in this directory from its next start on, or the usual code if None."""
        code = code or self.code
        member.wrapper = [*self.enter(member.name), *(["env", f"--chdir={code}"] if code is not None else [])]

    def code_of(self, member: Member) -> Path | None:
        """Return the directory whose code the member is running."""
        return Path(f"/proc/{member.pid}/cwd").readlink()  # `-m kvstore` imports from the working directory

    def _name(self, node: str) -> str:
        return f"{self.prefix}-{node}"

    def enter(self, node: str) -> list[str]:
        """Return a command prefix that runs a program in the node's namespace, without changing its PID."""
        return ["nsenter", f"--net={NAMESPACES / self._name(node)}"]  # unlike `ip netns exec`, this keeps all mounts

    # Faults

    def cut(self, pairs: Iterable[Pair], target: str = "DROP", loss: float = 1.0) -> None:
        """Drop the packets from the first node of each pair to the second, each with probability `loss`."""
        by_receiver: dict[str, list[str]] = {}
        for sender, receiver in sorted(pairs):
            by_receiver.setdefault(receiver, []).append(self.address[sender])
        chance = [] if loss == 1.0 else ["-m", "statistic", "--mode", "random", "--probability", str(loss)]
        if target == "REJECT":
            chance += ["!", "-p", "icmp"]  # let the ICMP rejections through, even if both directions are cut
        for receiver, senders in by_receiver.items():
            rule = ["-A", "INPUT", "-s", ",".join(senders), *chance, "-j", target]
            run(*self.enter(receiver), "iptables", "-w", *rule)

    def heal(self) -> None:
        for name in self.names:
            run(*self.enter(name), "iptables", "-w", "-F", "INPUT")

    # Measuring connectivity

    def inside[T](self, node: str, action: Callable[[], T]) -> T:
        """Run `action` in the node's namespace, and return its result. Sockets that it opens stay in that namespace."""
        results: list[T] = []

        def enter() -> None:
            enter_network(NAMESPACES / self._name(node))
            results.append(action())

        thread = threading.Thread(target=enter)
        thread.start()
        thread.join()
        if not results:
            raise NetworkError(f"nothing could be done inside {node}")
        return results[0]

    def delivered(self, names: list[str], count: int = 1) -> Counter[Pair]:
        """Send `count` datagrams between each ordered pair of nodes, and return how many arrived."""
        sockets = {name: self.inside(name, functools.partial(self._bound, name)) for name in names}
        names_of = {self.address[name]: name for name in names}
        arrived: Counter[Pair] = Counter()

        def receive(seconds: float) -> bool:
            ready = select.select(list(sockets.values()), [], [], seconds)[0]
            for one in ready:
                with contextlib.suppress(ConnectionRefusedError):  # an earlier datagram was rejected
                    sender = one.recvfrom(16)[1][0]
                    arrived[names_of[sender], names_of[one.getsockname()[0]]] += 1
            return bool(ready)

        try:
            for _ in range(count):
                for sender, receiver in itertools.permutations(names, 2):
                    with contextlib.suppress(ConnectionRefusedError):
                        sockets[sender].sendto(b"?", (self.address[receiver], sockets[receiver].getsockname()[1]))
                while receive(0):
                    pass
            deadline = time.monotonic() + ARRIVAL_SECONDS
            while arrived.total() < count * len(names) * (len(names) - 1) and time.monotonic() < deadline:
                receive(0.05)
            return arrived
        finally:
            for one in sockets.values():
                one.close()

    def _bound(self, name: str) -> socket.socket:
        one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        one.bind((self.address[name], 0))
        return one

    def connects(self, sender: str, receiver: str, port: int, timeout: float = 1.0) -> str:
        """Try a TCP connection. Return "yes", "refused", or "silence" if it times out."""

        def attempt() -> str:
            try:
                socket.create_connection((self.address[receiver], port), timeout).close()
            except ConnectionRefusedError:
                return "refused"
            except TimeoutError:
                return "silence"
            return "yes"

        return self.inside(sender, attempt)
