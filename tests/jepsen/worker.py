"""The client process, in its own namespace: `python -m tests.jepsen.worker SPEC`, where SPEC is a JSON object.

It runs until it reads a line on stdin, then does its final reads and exits. It exits immediately if stdin closes.
"""

import asyncio
import json
import logging
import os
import random
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc.aio
import structlog

from kvstore.client import Client as OurClient
from kvstore.client.errors import ClientError
from kvstore.rpc import ChannelTls
from tests.jepsen.loop import ProcessLoop
from tests.jepsen.record import Writer
from tests.jepsen.testbed import PATIENCE, RealTestbed
from tests.jepsen.workloads import CLIENTS, clients_of, is_pruned, programs_of
from tests.jepsen.workloads.base import FINAL_SECONDS, Client
from tests.support.consistency.history import CALL_SECONDS, Endpoint
from tests.support.workloads import load

COMPACT_SECONDS = 1.0


async def prune(targets: list[str]) -> None:
    """Keep no history, other than what the subscriptions hold."""
    async with OurClient(targets, timeout=PATIENCE) as client:
        await client.set_history_retention(0)
    async with OurClient(targets, timeout=CALL_SECONDS, retry_writes=False) as client:
        while True:
            with suppress(ClientError):
                await client.compact((await client.get("any")).header.revision)
            await asyncio.sleep(COMPACT_SECONDS)


async def run_programs(spec: dict[str, Any], writer: Writer, stopping: asyncio.Event) -> None:
    targets = list(spec["members"].values())
    pruning = ["compaction", "pruning"] if is_pruned(spec["workload"]) else []
    testbed = RealTestbed(spec["seed"], targets, [*spec["conditions"], *pruning], writer)

    async def under_faults() -> None:
        if pruning:
            testbed.start("pruning", lambda: prune(targets))
        Path(spec["ready"]).touch()
        await stopping.wait()

    await testbed.run([load(name) for name in programs_of(spec["workload"])], under_faults)


async def run(spec: dict[str, Any]) -> int:
    workload = CLIENTS[clients_of(spec["workload"])]()
    workload.operations_max = spec["operations"] or workload.operations_max
    tls = ChannelTls(**spec["tls"]) if spec.get("tls") else None
    endpoints = [Endpoint(name, target, tls) for name, target in spec["members"].items()]
    stopping = asyncio.Event()
    count = spec["clients"] * workload.patient
    loop = asyncio.get_running_loop()
    with Path(spec["history"]).open("w") as file:
        writer = Writer(file)
        clients = [Client(number, count, endpoints, writer) for number in range(count)]
        working = [
            loop.create_task(
                workload.work(client, random.Random(f"{spec['seed']}/{number}"), count / spec["rate"], stopping)
            )
            for number, client in enumerate(clients)
        ]
        finished = asyncio.gather(*working)
        finished.add_done_callback(lambda _: Path(spec["finished"]).touch())
        others = [loop.create_task(one) for one in workload.others(endpoints, writer, spec["seed"])]
        programs = loop.create_task(run_programs(spec, writer, stopping))
        line = await loop.run_in_executor(None, sys.stdin.readline)
        if not line:
            return 1
        stopping.set()
        await finished
        await programs
        deadline = time.monotonic() + FINAL_SECONDS
        done = False
        while not done and time.monotonic() < deadline:
            with suppress(grpc.aio.AioRpcError, ClientError):
                done = await workload.final(clients[0])
        ended, late = await asyncio.wait(others, timeout=FINAL_SECONDS) if others else ((), ())
        for task in ended:
            task.result()
        for client in clients:
            await client.close()
        for endpoint in endpoints:
            await endpoint.channel.close(None)
        for task in late:
            task.cancel()
        return 0 if done and not late else 2


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    processors = [structlog.processors.format_exc_info, structlog.processors.KeyValueRenderer()]
    structlog.configure(processors, logger_factory=structlog.stdlib.LoggerFactory())  # the testbed watches `logging`
    # An ordinary exit would run the `finally` blocks of killed programs.
    os._exit(ProcessLoop().run_until_complete(run(json.loads(sys.argv[1]))))
