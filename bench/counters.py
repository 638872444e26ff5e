"""Measurements of counters and of TTLs on keys."""

import asyncio
import itertools
import time
from typing import Final

from bench import measure
from bench.load import Connection, Load, Operation, connect, disconnect
from bench.measure import MIB, Numbers, RefusedError, Scene
from bench.messages import RANGE, TXN
from kvstore.client import txn
from kvstore.pb import keys_pb2
from kvstore.pb import rpc_pb2 as pb

KEY: Final = b"counter"
CLIENTS: Final = 50
OPEN_LOOP_RATE: Final = 2000.0  # of the puts whose latency is measured
KEYS_PER_SECOND: Final = 1_000_000 / 60  # the rate at which keys expire
TXN_KEYS: Final = 100
LOAD_KEYS_PER_SECOND: Final = 7_500  # a low estimate, so that no key expires before all are loaded
SLACK_SECONDS: Final = 5.0


async def contended(scene: Scene) -> Numbers:
    """Let 50 clients add to one key: by increments on kvstore, and by a compare-and-swap loop on etcd."""
    if scene.members.system == "kvstore":
        message = txn.increment(KEY).SerializeToString()
        operation = Operation("/kvstore.v1.Keys/Increment", lambda: message, writes=1)
        return await measure.closed(scene, lambda _: lambda: operation, connections=CLIENTS)
    connections = await connect([scene.leader_url], CLIENTS, scene.members.context)
    began = time.perf_counter()
    try:
        done = await asyncio.gather(*[_swap(one, began + scene.effort.seconds) for one in connections])
    finally:
        await disconnect(connections)
    return {"rate": sum(done) / (time.perf_counter() - began), "done": sum(done)}


async def _swap(connection: Connection, end: float) -> int:
    """Run the fastest compare-and-swap loop: a failed txn returns the new value, so each attempt is one call."""
    done = number = revision = 0
    while time.perf_counter() < end:
        request = txn.txn([txn.mod_revision(KEY).equals(revision)], [txn.put(KEY, str(number + 1))], [txn.get(KEY)])
        response = pb.TxnResponse.FromString(await _ask(connection, TXN, request.SerializeToString()))
        if response.succeeded:
            done = done + 1
            number = number + 1
            revision = response.header.revision
        else:
            (kv,) = response.responses[0].response_range.kvs
            number = int(kv.value)
            revision = kv.mod_revision
    return done


async def _ask(connection: Connection, path: str, message: bytes) -> bytes:
    answer: asyncio.Future[tuple[int, bytes]] = asyncio.get_running_loop().create_future()
    connection.call(path, message, lambda status, response: answer.set_result((status, response)))
    status, response = await answer
    if status:
        raise RefusedError(f"a call failed with gRPC status {status}")
    return response


async def expiry(scene: Scene) -> Numbers:
    """Measure puts at a fixed rate, first before any key expires, and then while a million expire in one minute.

    Both windows have the same length, since a shorter window would see fewer of the flushes that the puts cause.
    """
    count = scene.effort.keys // TXN_KEYS * TXN_KEYS
    seconds = count / KEYS_PER_SECOND
    first = time.monotonic() + count / LOAD_KEYS_PER_SECOND + SLACK_SECONDS + seconds
    connections = await connect([scene.leader_url], CLIENTS, scene.members.context)
    try:
        await _load(scene, connections, count, first)
        await asyncio.sleep(first - 1 - seconds - time.monotonic())
        quiet = await _puts(scene, connections, seconds)
        if time.monotonic() > first:
            raise RefusedError("loading took so long that keys expired in the quiet window")
        await asyncio.sleep(first - time.monotonic())
        busy = await _puts(scene, connections, seconds)
        ended = time.monotonic()
        while await _stored(scene):  # noqa: ASYNC110
            await asyncio.sleep(1)
    finally:
        await disconnect(connections)
    p99_ratio = busy["p99_ms"] / quiet["p99_ms"]
    rss_ratio = busy["rss_mb"] / quiet["rss_mb"]
    return busy | {
        "quiet_p99_ms": quiet["p99_ms"],
        "p99_ratio": p99_ratio,
        "rss_ratio": rss_ratio,
        "quiet_rss_mb": quiet["rss_mb"],
        "behind_s": time.monotonic() - ended,
    }


async def _load(scene: Scene, connections: list[Connection], count: int, first: float) -> None:
    """Put keys whose deadlines are evenly spread from the monotonic time `first` on."""
    starts = itertools.count(0, TXN_KEYS)

    def message() -> bytes:
        request = keys_pb2.KeysTxnRequest()
        start = next(starts)
        wait = first - time.monotonic()
        for number in range(start, start + TXN_KEYS):
            ttl_ms = int(1000 * (wait + number / KEYS_PER_SECOND))
            request.success.add(request_put={"key": b"ttl/%012d" % number, "value": bytes(100), "ttl_ms": ttl_ms})
        return request.SerializeToString()

    operation = Operation("/kvstore.v1.Keys/Txn", message)
    loaded = await Load(connections, lambda: operation, scene.members.pids).counted(8, count // TXN_KEYS)
    if loaded.failed:
        raise RefusedError(f"calls failed: {loaded.failed}")


async def _puts(scene: Scene, connections: list[Connection], seconds: float) -> Numbers:
    put = scene.keys.put()
    measured = await Load(connections, lambda: put, scene.members.pids).paced(OPEN_LOOP_RATE, seconds)
    if measured.failed:
        raise RefusedError(f"calls failed: {measured.failed}")
    return measure.as_numbers(measured) | {"rss_mb": scene.members.rss_bytes() / MIB}


async def _stored(scene: Scene) -> bool:
    """Whether the last key is not deleted yet. A read at a revision also returns a key that has expired."""
    last = b"ttl/%012d" % (scene.effort.keys // TXN_KEYS * TXN_KEYS - 1)
    request = txn.get(last, revision=(await scene.state()).revision)
    return bool(
        pb.RangeResponse.FromString(await scene.members.ask(scene.leader, RANGE, request.SerializeToString())).kvs
    )
