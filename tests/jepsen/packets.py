"""Delays, throttles, reorders and duplicates packets in user space, using NFQUEUE.

    links = Links(network, {("m1", "m2"): Link(delay=0.05)}, random.Random(1))
    links.open()   # packets from m1 to m2 arrive 50 ms later
    links.close()  # releases the packets that are still waiting

One thread serves all links of a network. Unlike tc netem, this needs no kernel module that is often missing. Unlike a
proxy, it needs no extra addresses. The netlink messages are defined in linux/netfilter/nfnetlink_queue.h.
"""

from __future__ import annotations

import contextlib
import functools
import heapq
import itertools
import math
import os
import random
import select
import socket
import struct
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass

from tests.jepsen.network import Network, Pair, run

NETLINK_NETFILTER = 12
QUEUE = 21_018  # the queue's number; each namespace has its own queue
SUBSYSTEM = 3 << 8  # NFNL_SUBSYS_QUEUE
PACKET = SUBSYSTEM | 0
VERDICT = SUBSYSTEM | 1
CONFIG = SUBSYSTEM | 2
REQUEST = 1
ACKNOWLEDGE = 4
BIND = 1
COPY_PACKET = 2
CONFIG_COMMAND = 1
CONFIG_PARAMETERS = 2
CONFIG_LENGTH = 3
PACKET_HEADER = 1
VERDICT_HEADER = 2
PAYLOAD = 10
DROP = 0
ACCEPT = 1
PACKETS_MAX = 20_000  # queued packets per namespace; the kernel drops any more
BYTES_MAX = 65_535
BACKLOG_SECONDS = 2.0  # a rate-limited link drops packets that would wait longer, as a router does


@dataclass(frozen=True)
class Link:
    """The properties of one direction of a link. Packets stay in order unless `reorder` is set."""

    delay: float = 0.0  # seconds
    jitter: float = 0.0  # the maximum deviation from the delay, in seconds
    reorder: bool = False
    duplicate: float = 0.0  # the share of packets that are duplicated
    rate: float = math.inf  # bytes a second


class _State:
    """The timing state of one link."""

    def __init__(self) -> None:
        self.free = 0.0  # when the link finishes transmitting its backlog
        self.last = 0.0  # when the latest packet is due


class Links:
    def __init__(self, network: Network, links: dict[Pair, Link], rng: random.Random) -> None:
        self._network = network
        self._links = links
        self._rng = rng
        self._states = {pair: _State() for pair in links}
        self._name = {address: name for name, address in network.address.items()}
        self._queues: dict[str, socket.socket] = {}
        self._senders: dict[str, socket.socket] = {}
        self._waiting: list[tuple[float, int, socket.socket, int]] = []
        self._numbers = itertools.count()
        self._wake, self._woken = os.pipe()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def open(self) -> None:
        for receiver in sorted({receiver for _, receiver in self._links}):
            self._queues[receiver] = self._network.inside(receiver, queue)
        for sender in sorted({sender for (sender, _), link in self._links.items() if link.duplicate}):
            self._senders[sender] = self._network.inside(sender, _raw)
        self._thread.start()
        for sender, receiver in sorted(self._links):
            rule = ["-A", "INPUT", "-s", self._network.address[sender], "-j", "NFQUEUE", "--queue-num", str(QUEUE)]
            run(*self._network.enter(receiver), "iptables", "-w", *rule)

    def close(self) -> None:
        """Stop queueing packets, then release those that are waiting. Idempotent."""
        self._network.heal()
        if self._thread.is_alive():
            os.write(self._woken, b"!")
            self._thread.join()

    def _run(self) -> None:
        receiver_of = {queue.fileno(): (name, queue) for name, queue in self._queues.items()}
        poll = select.epoll()
        for number in [self._wake, *receiver_of]:
            poll.register(number, select.EPOLLIN)
        while True:
            wait = max(0.0, self._waiting[0][0] - time.monotonic()) if self._waiting else -1
            ready = [number for number, _ in poll.poll(wait)]
            for number in ready:
                if number != self._wake:
                    self._take(*receiver_of[number])
            self._let_through(math.inf if self._wake in ready else time.monotonic())
            if self._wake in ready:
                break
        poll.close()
        for one in (*self._queues.values(), *self._senders.values()):
            one.close()
        for number in (self._wake, self._woken):
            os.close(number)

    def _take(self, receiver: str, queue: socket.socket) -> None:
        while True:
            try:
                message = queue.recv(BYTES_MAX + 4096, socket.MSG_DONTWAIT)
            except BlockingIOError:
                return
            except OSError:  # ENOBUFS: the kernel dropped some packets
                continue
            now = time.monotonic()
            for number, packet in _packets(message):
                sender = self._name.get(socket.inet_ntoa(packet[12:16]), "")
                due = self._due((sender, receiver), len(packet), now)
                if due is None:
                    _decide(queue, number, DROP)
                    continue
                heapq.heappush(self._waiting, (due, next(self._numbers), queue, number))
                if self._rng.random() < self._links[sender, receiver].duplicate:
                    with contextlib.suppress(OSError):  # the send buffer is full
                        self._senders[sender].sendto(packet, (self._network.address[receiver], 0))

    def _due(self, pair: Pair, size: int, now: float) -> float | None:
        """Return the time at which to release a packet, or None to drop it."""
        link = self._links[pair]
        state = self._states[pair]
        start = max(now, state.free)
        if start - now > BACKLOG_SECONDS:
            return None
        state.free = start + size / link.rate
        due = state.free + link.delay + self._rng.uniform(-link.jitter, link.jitter)
        if not link.reorder:
            due = max(due, state.last)
        state.last = due
        return due

    def _let_through(self, until: float) -> None:
        while self._waiting and self._waiting[0][0] <= until:
            _, _, queue, number = heapq.heappop(self._waiting)
            _decide(queue, number, ACCEPT)


# Netlink messages


def _attribute(kind: int, data: bytes) -> bytes:
    return struct.pack("=HH", 4 + len(data), kind) + data + bytes(-len(data) % 4)


def _message(kind: int, attributes: bytes, flags: int = REQUEST) -> bytes:
    body = struct.pack("=BB", socket.AF_UNSPEC, 0) + struct.pack("!H", QUEUE) + attributes
    return struct.pack("=IHHII", 16 + len(body), kind, flags, 0, 0) + body


def queue() -> socket.socket:
    """Bind the current namespace's packet queue, which only one socket can hold. Raise OSError on failure."""
    one = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
    one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 << 20)
    for kind, data in (
        (CONFIG_COMMAND, struct.pack("!BBH", BIND, 0, 0)),
        (CONFIG_PARAMETERS, struct.pack("!IB", BYTES_MAX, COPY_PACKET)),
        (CONFIG_LENGTH, struct.pack("!I", PACKETS_MAX)),
    ):
        one.send(_message(CONFIG, _attribute(kind, data), REQUEST | ACKNOWLEDGE))
        (error,) = struct.unpack_from("=i", one.recv(4096), 16)
        if error:
            one.close()
            raise OSError(-error, os.strerror(-error))
    return one


def _raw() -> socket.socket:
    return socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_RAW)


def _decide(queue: socket.socket, number: int, verdict: int) -> None:
    with contextlib.suppress(OSError):  # the packet no longer exists
        queue.send(_message(VERDICT, _attribute(VERDICT_HEADER, struct.pack("!II", verdict, number))))


def _packets(message: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the ID and bytes of each packet in a netlink message."""
    at = 0
    while at + 16 <= len(message):
        length, kind = struct.unpack_from("=IH", message, at)
        if kind == PACKET:
            attributes = dict(_attributes(message[at + 20 : at + length]))
            yield struct.unpack_from("!I", attributes[PACKET_HEADER])[0], attributes[PAYLOAD]
        at += max(16, (length + 3) & ~3)


def _attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    at = 0
    while at + 4 <= len(data):
        length, kind = struct.unpack_from("=HH", data, at)
        yield kind & 0x3FFF, data[at + 4 : at + length]
        at += max(4, (length + 3) & ~3)


# Measuring links


@dataclass(frozen=True)
class Flight:
    """The datagrams that arrived from one node at another."""

    arrived: list[tuple[int, float]]  # sequence number and latency in seconds, in order of arrival

    @property
    def fastest(self) -> float:
        return min((seconds for _, seconds in self.arrived), default=math.inf)

    @property
    def numbers(self) -> list[int]:
        return [number for number, _ in self.arrived]


def flights(network: Network, pairs: list[Pair], count: int, size: int, seconds: float) -> dict[Pair, Flight]:
    """Send `count` datagrams of `size` bytes for each pair, and return those that arrive within `seconds`."""
    names = sorted({name for pair in pairs for name in pair})
    sockets = {name: network.inside(name, functools.partial(_bound, network.address[name])) for name in names}
    name_of = {network.address[name]: name for name in names}
    found: dict[Pair, Flight] = {pair: Flight([]) for pair in pairs}

    def receive(wait: float) -> bool:
        ready = select.select(list(sockets.values()), [], [], wait)[0]
        for one in ready:
            datagram, (address, _) = one.recvfrom(size)
            number, sent = struct.unpack_from("=Id", datagram)
            flight = found[name_of[address], name_of[one.getsockname()[0]]]
            flight.arrived.append((number, time.monotonic() - sent))
        return bool(ready)

    try:
        for number in range(count):
            for sender, receiver in pairs:
                stamped = struct.pack("=Id", number, time.monotonic()).ljust(size, b"?")
                sockets[sender].sendto(stamped, (network.address[receiver], sockets[receiver].getsockname()[1]))
            while receive(0):  # read between sends, so that the time spent sending does not count as latency
                pass
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and any(len(set(one.numbers)) < count for one in found.values()):
            receive(0.05)
    finally:
        for one in sockets.values():
            one.close()
    return found


def _bound(address: str) -> socket.socket:
    one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    one.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 << 20)
    one.bind((address, 0))
    return one
