"""Three members to be tried, ours or a real etcd's, behind one face."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import grpc

from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from tests.compat.conformance.etcd import ETCD
from tests.support.cluster import Cluster
from tests.support.waiting import wait_for


@dataclass(frozen=True)
class Servers:
    """`kill` and `start` take a member's place among the endpoints; `start` returns when it serves."""

    endpoints: list[str]
    kill: Callable[[int], object]
    start: Callable[[int], object]
    range_stream: bool = True  # etcd has it since 3.7

    def kill_leader(self) -> int:
        """Returns its place."""

        def leaders() -> list[int]:
            states = enumerate(map(_status, self.endpoints))
            return [number for number, state in states if state.leader == state.header.member_id]

        number = wait_for(leaders, "a leader")[0]
        self.kill(number)
        return number


def _status(endpoint: str) -> rpc_pb2.StatusResponse:
    with grpc.insecure_channel(endpoint.removeprefix("http://")) as channel:
        stub = rpc_pb2_grpc.MaintenanceStub(channel)
        status: rpc_pb2.StatusResponse = stub.Status(rpc_pb2.StatusRequest(), timeout=5)
    return status


@contextlib.contextmanager
def ours(folder: Path, *flags: str) -> Iterator[Servers]:
    with Cluster(3, folder, flags=list(flags)) as cluster:
        yield Servers(cluster.endpoints, lambda number: cluster.members[number].kill(), lambda _: cluster.start())


@contextlib.contextmanager
def etcds(folder: Path, program: Path = ETCD) -> Iterator[Servers]:
    with Cluster(3, folder, program=[str(program)]) as cluster:
        yield Servers(
            cluster.endpoints,
            lambda number: cluster.members[number].kill(),
            lambda _: cluster.start(),
            _status(cluster.endpoints[0]).version >= "3.7",
        )


def load(endpoint: str, prefix: str, count: int, size: int) -> None:
    """Put the data that a task names: `go/data.go` says what they are."""
    with grpc.insecure_channel(endpoint.removeprefix("http://")) as channel:
        put = rpc_pb2_grpc.KVStub(channel).Put
        keys = [f"{prefix}{number:05}".encode() for number in range(count)]
        calls = [
            put.future(rpc_pb2.PutRequest(key=key, value=(key * (size // len(key) + 1))[:size]), timeout=60)
            for key in keys
        ]
        for call in calls:
            call.result()
