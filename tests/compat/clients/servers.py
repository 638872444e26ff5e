"""Three-member clusters of kvstore or etcd for the client checks, and their test data."""

from itertools import batched
from pathlib import Path

import grpc

from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from tests.compat.conformance.etcd import ETCD
from tests.support.cluster import Cluster


def ours(folder: Path, *flags: str) -> Cluster:
    return Cluster(3, folder, flags=list(flags))


def etcds(folder: Path, program: Path = ETCD) -> Cluster:
    return Cluster(3, folder, program=[str(program)])


def load(endpoint: str, prefix: str, count: int, size: int) -> None:
    """Write the test data of a task, in the format that `go/data.go` describes."""
    with grpc.insecure_channel(endpoint.removeprefix("http://")) as channel:
        put = rpc_pb2_grpc.KVStub(channel).Put
        keys = [f"{prefix}{number:05}".encode() for number in range(count)]
        # A server on grpcio cancels the calls that have waited in its queue for 30 seconds.
        for batch in batched(keys, 200, strict=False):
            calls = [
                put.future(rpc_pb2.PutRequest(key=key, value=(key * (size // len(key) + 1))[:size]), timeout=60)
                for key in batch
            ]
            for call in calls:
                call.result()
