"""Tests that a very large delete under load deposes no leader and stalls no event loop."""

import os
import threading
import time
from collections.abc import Callable
from functools import partial

import grpc
import pytest

from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from tests.support.cluster import Cluster, Member
from tests.support.waiting import wait_for

# Deleting 100,000 keys without yielding would block the event loop for a second. Even half of that is far above
# CPU_MS_MAX.
SIZES = [int(os.environ["KEYS"])] if "KEYS" in os.environ else [50_000, pytest.param(100_000, marks=pytest.mark.long)]
KEYS_PER_TXN = 128  # the most that --max-txn-ops allows
TXNS_IN_FLIGHT = 8
CPU_MS_MAX = 50  # for which an event loop may compute without a break
STALL_MS_MAX = 500  # includes waiting for the disk or the GIL, which takes longer on a busy machine
COUNT = rpc_pb2.RangeRequest(key=b"big/", range_end=b"big0", count_only=True, serializable=True)


def load(cluster: Cluster, leader: Member, keys: int) -> None:
    """Write `keys` small keys under big/, with a few transactions in flight at a time."""
    kv = cluster.kv(leader)
    numbers = range(0, keys, KEYS_PER_TXN)
    waiting: list[grpc.Future[rpc_pb2.TxnResponse]] = []
    for start in numbers:
        txn = rpc_pb2.TxnRequest()
        for number in range(start, min(start + KEYS_PER_TXN, keys)):
            put = txn.success.add().request_put
            put.key = b"big/%07d" % number
            put.value = b"value"
        waiting.append(kv.Txn.future(txn, timeout=60))
        if len(waiting) == TXNS_IN_FLIGHT:
            waiting.pop(0).result()
    for one in waiting:
        one.result()


def timed_out(error: grpc.RpcError) -> bool:
    """Return whether the error is a request timeout.

    On a slow machine the delete, and the requests queued behind it, take longer than the timeout of 7 s.
    """
    return bool(error.code() is grpc.StatusCode.UNAVAILABLE and "request timed out" in (error.details() or ""))


class Writers:
    """One thread per member that puts its own keys through that member until `stop` is called."""

    def __init__(self, cluster: Cluster) -> None:
        self.done = 0
        self.timed_out = 0
        self.slowest = 0.0
        self.errors: list[str] = []
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._write, args=(cluster, member, number), daemon=True)
            for number, member in enumerate(cluster.members)
        ]
        for thread in self._threads:
            thread.start()

    def _write(self, cluster: Cluster, member: Member, number: int) -> None:
        kv = cluster.kv(member)
        count = 0
        while not self._stop.is_set():
            start = time.monotonic()
            try:
                kv.Put(rpc_pb2.PutRequest(key=b"load/%d/%d" % (number, count % 1000), value=b"x" * 256), timeout=20)
            except grpc.RpcError as error:
                if not timed_out(error):
                    self.errors.append(str(error))
                    return
                self.timed_out += 1
            count += 1
            self.done += 1
            self.slowest = max(self.slowest, time.monotonic() - start)

    def stop(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(30)


def is_gone(kv: rpc_pb2_grpc.KVStub, keys: int) -> bool:
    """Return whether all keys are deleted. Fail if only some are."""
    left = kv.Range(COUNT, timeout=60).count
    assert left in {0, keys}, f"a delete half done was seen: {left} of {keys}"
    return bool(left == 0)


@pytest.mark.timeout(500)
@pytest.mark.parametrize("keys", SIZES)
def test_big_delete_causes_no_election_and_no_event_loop_stall(make_cluster: Callable[..., Cluster], keys: int) -> None:
    with make_cluster(3, admin=True) as cluster:
        leader = cluster.wait_leader()
        load(cluster, leader, keys)
        kv = cluster.kv(leader)
        assert kv.Range(COUNT, timeout=60).count == keys
        before = {member: member.status() for member in cluster.members}
        writers = Writers(cluster)
        try:
            wait_for(lambda: writers.done > 100 or writers.errors, "the load to run")
            for member in cluster.members:
                member.admin(do="lag")  # discard the lag that loading the keys caused
            start = time.monotonic()
            delete = rpc_pb2.DeleteRangeRequest(key=b"big/", range_end=b"big0")
            deleted = keys
            try:
                deleted = kv.DeleteRange(delete, timeout=120).deleted
            except grpc.RpcError as error:
                if not timed_out(error):
                    raise
            # Each member applies the delete atomically, so its count drops straight to zero.
            for member in cluster.members:
                wait_for(partial(is_gone, cluster.kv(member), keys), f"{member} to apply the delete", 120)
            seconds = time.monotonic() - start
            lags = {member.name: member.admin(do="lag") for member in cluster.members}
        finally:
            writers.stop()
        print(
            f"deleted {deleted} keys on all members in {seconds:.1f} s; lag by member: {lags}; {writers.done} puts "
            f"beside it, the slowest {writers.slowest:.2f} s, {writers.timed_out} timed out"
        )
        assert deleted == keys
        assert not writers.errors
        for member in cluster.members:
            status = member.status()
            old = before[member]
            assert status is not None
            assert old is not None
            assert (status.raftTerm, status.leader) == (old.raftTerm, old.leader), f"{member}: an election"
        assert max(lag["cpu_ms"] for lag in lags.values()) <= CPU_MS_MAX, lags
        assert max(lag["stall_ms"] for lag in lags.values()) <= STALL_MS_MAX, lags
