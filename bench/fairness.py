"""Does a quiet user keep its latency beside a flooding one? `python -m bench.fairness --help`.

The quiet user alternates between a put and a get, and holds a lease of 2 s. The flooding user has a quota, runs in a
process of its own, holds such a lease too, and sends each call again as soon as it has a response: it ignores the time
to retry. Both use the leader. Idle and flooded windows alternate, so that the machine's drift affects both alike.
A line of JSON reports the quiet user's latencies. The exit code is 1 if a p99 has more than doubled or a lease is lost.
"""

import argparse
import asyncio
import json
import multiprocessing
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Final

import grpc.aio

from kvstore.client import Client
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import rpc_pb2_grpc
from kvstore.rpc import make_channel
from tests.support.cluster import Cluster

PASSWORD: Final = "bench"
LEASE_SECONDS: Final = 2  # the shortest that a member grants
PAUSE_SECONDS: Final = 0.005  # between the quiet user's requests
RATIO_MAX: Final = 2.0
VALUE: Final = bytes(100)


async def _flood(target: str, calls: int, seconds: float) -> dict[str, int]:
    """Return the number of responses by status, and whether the flooder's own lease was lost."""
    channel = make_channel(target)
    counts = Counter[str]()
    auth: Any = rpc_pb2_grpc.AuthStub(channel)
    kv: Any = rpc_pb2_grpc.KVStub(channel)
    leases: Any = rpc_pb2_grpc.LeaseStub(channel)
    token = [("token", (await auth.Authenticate(pb.AuthenticateRequest(name="loud", password=PASSWORD))).token)]
    lease = (await leases.LeaseGrant(pb.LeaseGrantRequest(TTL=LEASE_SECONDS), metadata=token)).ID
    end = time.monotonic() + seconds

    async def renew() -> None:
        stream = leases.LeaseKeepAlive(metadata=token)
        while time.monotonic() < end and not counts["leases_lost"]:
            await stream.write(pb.LeaseKeepAliveRequest(ID=lease))
            counts["leases_lost"] += not (await stream.read()).TTL
            await asyncio.sleep(LEASE_SECONDS / 3)

    async def put(request: pb.PutRequest) -> None:
        while time.monotonic() < end:
            try:
                await kv.Put(request, metadata=token)
                counts["OK"] += 1
            except grpc.aio.AioRpcError as error:
                counts[error.code().name] += 1

    await asyncio.gather(renew(), *[put(pb.PutRequest(key=b"loud/%d" % at, value=VALUE)) for at in range(calls)])
    await channel.close()
    return dict(counts)


def flood(target: str, calls: int, seconds: float) -> dict[str, int]:
    return asyncio.run(_flood(target, calls, seconds))


async def prepare(target: str, rate: int) -> None:
    async with Client(target, timeout=30) as client:
        for user in ("root", "quiet", "loud"):
            await client.auth.user_add(user, PASSWORD)
            await client.auth.role_add(user)
            await client.auth.user_grant_role(user, user)
            await client.auth.role_grant_permission(user, "readwrite", f"{user}/", prefix=True)
        await client.set_user_quota("loud", max_requests_per_second=rate)
        await client.auth.enable()


async def sample(client: Client, seconds: float, latencies: dict[str, list[float]]) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for kind, found in latencies.items():
            begun = time.perf_counter()
            await (client.put("quiet/key", VALUE) if kind == "put" else client.get("quiet/key"))
            found.append(time.perf_counter() - begun)
            await asyncio.sleep(PAUSE_SECONDS)


def milliseconds(latencies: list[float], share: float) -> float:
    return round(1000 * sorted(latencies)[int(share * len(latencies))], 2)


async def measure(target: str, options: argparse.Namespace) -> dict[str, Any]:
    await prepare(target, options.rate)
    idle: dict[str, list[float]] = {"put": [], "get": []}
    flooded: dict[str, list[float]] = {"put": [], "get": []}
    flooders: Counter[str] = Counter()
    loop = asyncio.get_running_loop()
    with ProcessPoolExecutor(options.processes, multiprocessing.get_context("spawn")) as pool:
        # The processes start before the first window, since their imports take a core for a second.
        await asyncio.gather(*[loop.run_in_executor(pool, flood, target, 0, 0) for _ in range(options.processes)])
        async with Client(target, user="quiet", password=PASSWORD) as client, client.session(LEASE_SECONDS) as session:
            await client.put("quiet/leased", "", lease=session.lease)
            for _ in range(options.rounds):
                await sample(client, options.seconds, idle)
                arguments = (target, options.calls, options.seconds)
                floods = [loop.run_in_executor(pool, flood, *arguments) for _ in range(options.processes)]
                await sample(client, options.seconds, flooded)
                for counts in await asyncio.gather(*floods):
                    flooders.update(counts)
            is_lost = not (await client.get("quiet/leased")).count
    result: dict[str, Any] = {**vars(options), "quiet_lease_lost": is_lost, "flooders": dict(flooders)}
    for kind in idle:
        for name, share in (("p50", 0.5), ("p99", 0.99)):
            result[f"{kind}_{name}_ms"] = [milliseconds(one[kind], share) for one in (idle, flooded)]
        result[f"{kind}_p99_ratio"] = round(result[f"{kind}_p99_ms"][1] / result[f"{kind}_p99_ms"][0], 2)
    return result


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.fairness", description=__doc__)
    parser.add_argument("--seconds", type=float, default=15, help="length of each window (default: 15)")
    parser.add_argument("--rounds", type=int, default=3, help="pairs of an idle and a flooded window (default: 3)")
    parser.add_argument("--rate", type=int, default=100, help="the flooder's quota; 0: none (default: 100)")
    parser.add_argument("--calls", type=int, default=256, help="calls in flight of each process (default: 256)")
    parser.add_argument("--processes", type=int, default=1, help="flooding processes (default: 1)")
    parser.add_argument("--members", type=int, default=3, help="size of the cluster (default: 3)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, Cluster(options.members, Path(folder)) as cluster:
        result = asyncio.run(measure(cluster.wait_leader().target, options))
    print(json.dumps(result))
    is_lost = result["quiet_lease_lost"] or result["flooders"].get("leases_lost")
    return 1 if is_lost or max(result["put_p99_ratio"], result["get_p99_ratio"]) > RATIO_MAX else 0


if __name__ == "__main__":
    sys.exit(main())
