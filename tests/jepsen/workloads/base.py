"""The client that all workloads share. It sends, records and classifies operations.

After EPOCH operations all clients move to new keys, so that each key's history stays short enough to search.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import time
from collections.abc import Awaitable, Coroutine, Sequence
from typing import Any

import grpc.aio

from kvstore.client import Client as OurClient
from kvstore.client.errors import ClientError
from kvstore.pb import rpc_pb2, rpc_pb2_grpc
from tests.jepsen.record import Writer
from tests.support.consistency.history import CALL_SECONDS, DEFINITE_FAILURES, Endpoint

KEYS = 4  # keys per epoch
EPOCH = 400  # operations per epoch, which is about 100 per key
FINAL_SECONDS = 30.0
RETRYING_SECONDS = 60.0  # the deadline of a retried write, which is longer than any fault's loss of quorum
READS = frozenset({"read", "stale", "at", "peek"})  # operations that have no effect if they fail
HIGHER = "0"  # the character after "/", so that [x/, x0) covers the prefix x/


class NotDone(Exception):
    """The operation certainly had no effect: its comparison failed, or its write was never sent."""

    def __init__(self, why: str, revision: int = 0, saw: list[Any] | None = None) -> None:
        super().__init__(why)
        self.revision = revision
        self.saw = saw


def _may_be_done(error: grpc.aio.AioRpcError | ClientError) -> bool:
    if isinstance(error, ClientError):
        return error.outcome_unknown
    # grpcio reports some resets of a stream with the codes of a server's refusals.
    return error.code() not in DEFINITE_FAILURES or "RST_STREAM" in (error.details() or "")


def _text(error: grpc.aio.AioRpcError | ClientError) -> str:
    if isinstance(error, ClientError):
        return f"{type(error).__name__}: {error.message}"
    return f"{error.code().name}: {error.details()}"


def state(kvs: Any) -> list[Any] | None:
    return [kvs[0].value.decode(), kvs[0].create_revision, kvs[0].mod_revision, kvs[0].version] if kvs else None


class Client:
    """One logical client. It uses either grpcio stubs on one member, or kvstore's client, which fails over."""

    def __init__(self, number: int, count: int, endpoints: Sequence[Endpoint], writer: Writer) -> None:
        self.number = number
        self.process = number
        self.endpoint = endpoints[number % len(endpoints)]
        self.leases = rpc_pb2_grpc.LeaseStub(self.endpoint.channel)
        self.writer = writer
        self._count = count
        first = number % len(endpoints)
        targets = [one.target for one in (*endpoints[first:], *endpoints[:first])]
        tls = self.endpoint.tls
        # Both clients connect on their first call. `ours` never retries a write, so it tests the plain etcd API.
        self.ours = OurClient(targets, tls=tls, timeout=CALL_SECONDS, retry_writes=False)
        self.retrying = OurClient(targets, tls=tls, timeout=RETRYING_SECONDS, dial_timeout=RETRYING_SECONDS)

    async def close(self) -> None:
        await self.ours.close()
        await self.retrying.close()

    async def record(self, f: str, key: str, value: Any, action: Awaitable[tuple[Any, int, dict[str, Any]]]) -> Any:
        """Await `action`, recording its invocation and outcome in the history. Return its value, or None on failure.

        `action` returns the value, the revision, and extra fields for the history line.
        """
        self.writer.line(self.process, "invoke", f, key, value, member=self.endpoint.name)
        try:
            result, revision, more = await action
        except NotDone as error:
            more = {"error": str(error)} | ({} if error.saw is None else {"saw": error.saw})
            self.writer.line(self.process, "fail", f, key, value, error.revision, **more)
            return None
        except (grpc.aio.AioRpcError, ClientError) as error:
            kind = "fail" if f in READS or not _may_be_done(error) else "info"
            self.writer.line(self.process, kind, f, key, value, error=_text(error))
            if kind == "info":
                self.process += self._count
            return None
        self.writer.line(self.process, "ok", f, key, result, revision, **more)
        return result

    async def range(self, key: str, end: str = "", timeout: float = CALL_SECONDS) -> rpc_pb2.RangeResponse:
        request = rpc_pb2.RangeRequest(key=key.encode(), range_end=end.encode())
        response: rpc_pb2.RangeResponse = await self.endpoint.kv.Range(request, timeout=timeout)
        return response

    async def put(self, key: str, value: str) -> int:
        request = rpc_pb2.PutRequest(key=key.encode(), value=value.encode())
        return int((await self.endpoint.kv.Put(request, timeout=CALL_SECONDS)).header.revision)

    async def txn(self, request: rpc_pb2.TxnRequest) -> rpc_pb2.TxnResponse:
        response: rpc_pb2.TxnResponse = await self.endpoint.kv.Txn(request, timeout=CALL_SECONDS)
        return response


class Workload:
    """The operations of a run, and the state that its clients share: the current keys and the next unique value."""

    prefix = ""
    patient = 1  # a multiplier for the number of clients, for workloads whose clients mostly wait

    def __init__(self) -> None:
        self.begun = 0
        self.operations_max = float("inf")
        self.values = itertools.count(1)

    @property
    def epoch(self) -> int:
        return self.begun // EPOCH

    def key(self, rng: random.Random) -> str:
        return f"{self.prefix}{self.epoch:04}/{rng.randrange(KEYS)}"

    async def work(self, client: Client, rng: random.Random, pause: float, stopping: asyncio.Event) -> None:
        """Do an operation about every `pause` seconds, until the run stops or `operations_max` is reached."""
        while not stopping.is_set() and self.begun < self.operations_max:
            due = time.monotonic() + pause * rng.uniform(0.5, 1.5)
            self.begun += 1
            await self.one(client, rng)
            await asyncio.sleep(max(0.0, due - time.monotonic()))

    async def one(self, client: Client, rng: random.Random) -> None:
        """Perform one random operation."""
        raise NotImplementedError

    def others(self, endpoints: Sequence[Endpoint], writer: Writer, seed: int) -> list[Coroutine[Any, Any, None]]:
        """Return coroutines that run alongside the clients, such as watchers. They finish after `final`."""
        return []

    async def final(self, client: Client) -> bool:
        """Do the final reads after all faults have healed. Return whether they succeeded."""
        return True


def kv_compare(key: bytes, *, value: bytes | None = None, mod_revision: int = 0) -> rpc_pb2.Compare:
    compare = rpc_pb2.Compare(key=key, result=rpc_pb2.Compare.EQUAL)
    if value is not None:
        compare.target = rpc_pb2.Compare.VALUE
        compare.value = value
    else:
        compare.target = rpc_pb2.Compare.MOD
        compare.mod_revision = mod_revision
    return compare
