"""`python -m bench.deletes`: what it costs one member to delete a million keys, and to revoke a lease that has them.

The CPU time is the member's, from the request to its response. Meanwhile one bystander writes another key, and one
makes linearizable reads of it.
"""

import argparse
import asyncio
import time
from typing import Final

from bench.__main__ import MACHINE, event_loop
from bench.bystander import CALL_SECONDS, bystander
from bench.clusters import Members, cluster
from bench.cpu import cpu_seconds
from bench.messages import PUT, RANGE, TXN, VALUE_BYTES, Keys, field
from bench.report import commit, markdown
from kvstore.pb import rpc_pb2 as pb

KEYS: Final = Keys()
TXN_KEYS: Final = 1000
LEASE: Final = 7
REST_SECONDS: Final = 3.0  # lets the flushes of the fill end
# A member's timeout for requests follows the election timeout, and a slow machine must not reach it.
FLAGS: Final = (f"--max-txn-ops={TXN_KEYS}", "--election-timeout=50000")
TITLES: Final = ["", "CPU time, s", "duration, s", "longest put, s", "longest read, s"]


async def fill(members: Members, count: int, lease: int) -> None:
    grant = pb.LeaseGrantRequest(ID=LEASE, TTL=3600)
    await members.ask(0, "/etcdserverpb.Lease/LeaseGrant", grant.SerializeToString())
    for start in range(0, count, TXN_KEYS):
        txn = pb.TxnRequest()
        for number in range(start, min(start + TXN_KEYS, count)):
            txn.success.add(request_put=pb.PutRequest(key=KEYS.key(number), value=bytes(VALUE_BYTES), lease=lease))
        await members.ask(0, TXN, txn.SerializeToString())


async def measure(count: int, lease: int, path: str, request: bytes) -> list[str]:
    async with cluster("kvstore", size=1, flags=FLAGS) as (members, _):
        await fill(members, count, lease)
        await asyncio.sleep(REST_SECONDS)
        async with (
            bystander(members.urls[0], PUT, lambda: field(1, b"other"), pause=0.05) as puts,
            bystander(members.urls[0], RANGE, lambda: field(1, b"other"), pause=0.05) as reads,
        ):
            cpu_before = cpu_seconds(members.pids)
            began = time.monotonic()
            await members.ask(0, path, request, CALL_SECONDS)
            figures = [cpu_seconds(members.pids) - cpu_before, time.monotonic() - began]
        return [f"{seconds:.2f}" for seconds in (*figures, max(puts), max(reads))]


async def run(count: int) -> None:
    delete = pb.DeleteRangeRequest(key=KEYS.key(0), range_end=KEYS.key(count)).SerializeToString()
    revoke = pb.LeaseRevokeRequest(ID=LEASE).SerializeToString()
    rows = [
        ["delete", *await measure(count, 0, "/etcdserverpb.KV/DeleteRange", delete)],
        ["revoke", *await measure(count, LEASE, "/etcdserverpb.Lease/LeaseRevoke", revoke)],
    ]
    print(f"{commit()} on {MACHINE}: {count:,} keys\n\n{markdown(TITLES, rows)}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.deletes", description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    event_loop()(run(parser.parse_args().keys))


if __name__ == "__main__":
    main()
