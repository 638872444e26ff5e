"""Checks that a cluster accepts writes after a fault, and that its history is consistent."""

import grpc

from kvstore.pb import rpc_pb2
from tests.support.cluster import Cluster
from tests.support.consistency.checkers import Truth, check_linearizable, check_revisions, check_watches
from tests.support.consistency.history import History
from tests.support.waiting import wait_for

RECOVERY_SECONDS = 10.0  # from the end of a fault to a successful write; twice what a busy machine needs


def write(cluster: Cluster, timeout: float = RECOVERY_SECONDS) -> int:
    """Put a key through any member that accepts the write, and return the revision."""

    def put() -> int | None:
        for member in cluster.running:
            try:
                response = cluster.kv(member).Put(rpc_pb2.PutRequest(key=b"probe", value=b"v"), timeout=0.5)
            except grpc.RpcError:
                continue
            return int(response.header.revision)
        return None

    return wait_for(put, "a write that goes through", timeout)


def check_history(history: History, truth: Truth) -> None:
    complaints = check_revisions(history, truth) + check_watches(history, truth) + check_linearizable(history)
    assert not complaints, f"{len(complaints)} complaints:\n" + "\n".join(complaints[:10])
