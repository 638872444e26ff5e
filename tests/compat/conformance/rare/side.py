"""One cluster in a failure scenario, etcd or kvstore, with a record of its requests and responses."""

import asyncio
import contextlib
import os
import signal
import socket
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
from google.protobuf.message import Message

from kvstore.pb import rpc_pb2 as pb
from tests.compat.conformance.differential.servers import REFERENCES
from tests.compat.conformance.differential.sides import text
from tests.compat.conformance.etcd import Members
from tests.compat.conformance.rpcs import RPCS
from tests.kvstore.rpc.raw import Client
from tests.support.ports import free_ports
from tests.support.waiting import wait_for

CALL_SECONDS = 20.0  # longer than the servers' own timeout of 7 s
NO_LEADER = "etcdserver: no leader"
OPTIONS = [
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 1000),
    ("grpc.max_reconnect_backoff_ms", 200),
]
Metadata = tuple[tuple[str, str], ...]


@dataclass(frozen=True)
class Line:
    """A request and its response, recorded for comparison."""

    call: str
    message: Message
    answer: str


class Side:
    def __init__(self, cluster: Members, *, is_ours: bool) -> None:
        self._cluster = cluster
        self.is_ours = is_ours
        self.client_urls: list[str] = list(cluster.client_urls)
        self.peer_urls: list[str] = list(cluster.peer_urls)
        self._channels = [self.channel(url) for url in self.client_urls]
        self.alive: set[int] = set()
        self.lines: list[Line] = []

    # Calls

    def channel(self, url: str) -> grpc.Channel:
        return grpc.insecure_channel(url.removeprefix("http://"), OPTIONS)

    def ask(
        self, member: int, call: str, message: Message, metadata: Metadata = (), seconds: float = CALL_SECONDS
    ) -> Any:
        """Return the response to a call, or the first message of a stream. Raise grpc.RpcError on failure."""
        rpc = RPCS[call]
        request: Any = iter([message]) if rpc.client_streams else message
        answer = rpc.on(self._channels[member])(request, timeout=seconds, metadata=metadata)
        return next(answer) if rpc.server_streams else answer

    def text(
        self, member: int, call: str, message: Message, metadata: Metadata = (), seconds: float = CALL_SECONDS
    ) -> str:
        try:
            return text(self.ask(member, call, message, metadata, seconds))
        except grpc.RpcError as error:
            return text(error)

    def say(self, member: int, call: str, message: Message, metadata: Metadata = ()) -> None:
        self.note(call, message, self.text(member, call, message, metadata))

    def say_all(self, member: int, calls: list[tuple[str, Message, Metadata]]) -> None:
        """Send the calls and record their responses. They run concurrently, since each may last until its timeout."""
        with ThreadPoolExecutor(len(calls)) as threads:
            answers = list(threads.map(lambda one: self.text(member, *one), calls))
        for (call, message, _), answer in zip(calls, answers, strict=True):
            self.note(call, message, answer)

    def note(self, call: str, message: Message, answer: str) -> None:
        self.lines.append(Line(call, message, answer))

    def raw(self, member: int, call: str, message: Message, *headers: tuple[bytes, bytes]) -> str:
        """Send a call as raw frames, for headers that grpcio would refuse or act on itself.

        Return the status as text, or "closed" if the connection closed without one.
        """
        return asyncio.run(self._raw(member, call, message, headers))

    async def _raw(self, member: int, call: str, message: Message, headers: tuple[tuple[bytes, bytes], ...]) -> str:
        request = [
            *((b":method", b"POST"), (b":scheme", b"http"), (b":path", RPCS[call].path.encode())),
            *((b":authority", b"localhost"), (b"te", b"trailers"), (b"content-type", b"application/grpc")),
        ]
        async with await Client.open(port_of(self.client_urls[member])) as client:
            stream = client.ask(message.SerializeToString(), [*request, *headers])
            await client.until(lambda: client.has_ended(stream))
            head = client.head(stream)
        if b"grpc-status" not in head:
            return "closed"
        code = next(code for code in grpc.StatusCode if code.value[0] == int(head[b"grpc-status"]))
        return f"{code.name}: {head.get(b'grpc-message', b'').decode()}"

    # Members

    def leader(self) -> int:
        def found() -> int | None:
            for member in self.alive:
                with contextlib.suppress(grpc.RpcError):
                    status = self.ask(member, "Status", pb.StatusRequest())
                    if status.leader == status.header.member_id:
                        return member + 1
            return None

        return wait_for(found, "a leader") - 1

    def has_no_leader(self, member: int) -> Callable[[], bool]:
        return lambda: NO_LEADER in self.ask(member, "Status", pb.StatusRequest()).errors

    def refuses(self, member: int, call: str, message: Message, reason: str) -> Callable[[], bool]:
        return lambda: self.text(member, call, message).endswith(reason)

    def id_of(self, member: int) -> int:
        return int(self.ask(member, "Status", pb.StatusRequest()).header.member_id)

    def others(self, member: int) -> list[int]:
        return sorted(self.alive - {member})

    def kill(self, member: int) -> None:
        self.alive.discard(member)
        self._cluster.members[member].kill()

    def start(self, *members: int) -> None:
        """Start the members without waiting for them to serve."""
        for member in members:
            self.alive.add(member)
            self._cluster.members[member].start()

    def wait_serves(self, member: int) -> None:
        get = pb.RangeRequest(key=b"a")
        wait_for(lambda: self.text(member, "Range", get).startswith("RangeResponse"), "a member serves")

    def wait_listens(self, url: str) -> None:
        def listens() -> bool:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port_of(url))):
                return True
            return False

        wait_for(listens, f"somebody listens at {url}")

    def metric(self, member: int, name: str, label: str = "") -> float:
        """Return the sum of the metric's samples that contain `label`."""
        with urllib.request.urlopen(f"{self.client_urls[member]}/metrics") as answer:
            lines = answer.read().decode().splitlines()
        return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(name) and label in line)

    def waits(self, member: int, call: str) -> bool:
        """Return whether the member has received a unary call of this RPC and has not responded yet."""
        begun, ended = (
            self.metric(member, f"grpc_server_{name}_total", f'grpc_method="{call}"') for name in ("started", "handled")
        )
        return begun > ended

    def is_traced(self, member: int) -> bool:
        tasks = Path(f"/proc/{self.pid(member)}/task").glob("*/status")
        return not any("TracerPid:\t0\n" in task.read_text() for task in tasks)

    def signal(self, member: int, number: signal.Signals) -> None:
        os.kill(self.pid(member), number)

    @contextlib.contextmanager
    def paused(self, *members: int) -> Iterator[None]:
        for member in members:
            self.signal(member, signal.SIGSTOP)
        try:
            # A thread stops only when it next runs, and the others serve until then.
            wait_for(lambda: all(_is_stopped(self.pid(member)) for member in members), "the members have stopped")
            yield
        finally:
            for member in members:
                self.signal(member, signal.SIGCONT)

    def pid(self, member: int) -> int:
        return self._cluster.members[member].pid

    def join(self) -> int:
        """Add a learner and start it. Returns its number."""
        client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
        request = pb.MemberAddRequest(peerURLs=[peer], isLearner=True)
        leader = self.leader()
        # The addition is rejected until the members have been connected for a few seconds.
        wait_for(lambda: self.text(leader, "MemberAdd", request).startswith("MemberAddResponse"), "a learner is added")
        self._cluster.join("m4", client, peer)
        self._channels.append(self.channel(client))
        self.client_urls.append(client)
        self.alive.add(3)
        wait_for(
            lambda: self.text(3, "Range", pb.RangeRequest(key=b"a", serializable=True)).startswith("RangeResponse"),
            "the learner serves",
        )
        return 3

    def close(self) -> None:
        for channel in self._channels:
            channel.close()


def kind(answer: str) -> str:
    """Reduce a successful response to its message type, for calls whose content depends on timing."""
    name, brace, _ = answer.partition(" {\n")
    return f"{name}{brace}}}" if brace else answer


def port_of(url: str) -> int:
    return int(url.rpartition(":")[2])


@contextlib.contextmanager
def a_side(folder: Path, reference: str, size: int, flags: Sequence[str]) -> Iterator[Side]:
    """Yield a cluster that is not started yet. `reference` is an etcd version, or empty for kvstore."""
    cluster = Members(folder, size, program=REFERENCES[reference] if reference else None, flags=flags)
    side = Side(cluster, is_ours=not reference)
    try:
        yield side
    finally:
        side.close()
        cluster.stop()


def _is_stopped(pid: int) -> bool:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # a thread has just ended
        return all("State:\tT" in status.read_text() for status in Path(f"/proc/{pid}/task").glob("*/status"))
    return False
