"""Compares kvstore's topics with NATS JetStream: publish rate and delivery latency.

Both have three servers, and a message is on two disks before it is acknowledged (sync_interval: always). Each system
uses its own Python client. The NATS server is built from its Go module, into the user's cache.
"""

import asyncio
import contextlib
import shutil
import tempfile
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from bench.external import CACHE, NotInstalledError, install, python_with
from bench.measure import Effort, RefusedError, Scene
from bench.programs import on_build, running
from bench.turns import Turn
from tests.support.ports import free_ports

HERE: Final = Path(__file__).parent
MODULE: Final = "github.com/nats-io/nats-server/v2@v2.15.3"
PEER: Final = "nats"
SERVERS: Final = 3
START_SECONDS: Final = 60.0


@dataclass(frozen=True)
class Part:
    """A workload: the method of `load.Race` that measures a turn, and the argument of `Race.subscribe`."""

    method: str
    kind: str


def ours(part: Part, scene: Scene) -> contextlib.AbstractAsyncContextManager[Turn]:
    command = [*on_build(scene.members.code), "bench.topics.on_kvstore"]
    return _prepared(part, command, scene.members.system, scene.leader_url, scene.effort)


@contextlib.asynccontextmanager
async def peer(part: Part, effort: Effort) -> AsyncIterator[Turn]:
    if shutil.which("nats-server", path=str(CACHE)) is None:
        if shutil.which("go") is None:
            raise NotInstalledError("Go is not installed (Debian: apt install golang)")
        await install("go", "install", MODULE)
    command = [await python_with(HERE / "requirements.txt"), str(HERE / "on_nats.py")]
    async with _servers() as target, _prepared(part, command, PEER, target, effort) as turn:
        yield turn


@contextlib.asynccontextmanager
async def _prepared(part: Part, command: list[str], system: str, target: str, effort: Effort) -> AsyncIterator[Turn]:
    async with running(f"the client of {system}", command, {"BENCH_TARGET": target}) as client:
        await client.call("subscribe", part.kind)
        yield partial(client.call, part.method, effort.seconds)


@contextlib.asynccontextmanager
async def _servers() -> AsyncIterator[str]:
    """Run three NATS servers, and yield their client URLs."""
    ports = free_ports(2 * SERVERS)
    clients = ports[:SERVERS]
    routes = ports[SERVERS:]
    peers = ", ".join([f'"nats://127.0.0.1:{port}"' for port in routes])
    processes = []
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        try:
            for number in range(SERVERS):
                settings = Path(folder) / f"{number}.conf"
                settings.write_text(
                    f'server_name: n{number}\nlisten: "127.0.0.1:{clients[number]}"\n'
                    f'jetstream {{ store_dir: "{folder}/{number}", sync_interval: always }}\n'
                    f'cluster {{ name: bench, listen: "127.0.0.1:{routes[number]}", routes: [{peers}] }}\n'
                )
                program = (str(CACHE / "nats-server"), "-c", str(settings), "-l", f"{folder}/{number}.log")
                processes.append(await asyncio.create_subprocess_exec(*program, start_new_session=True))
            await _ready([Path(folder) / f"{number}.log" for number in range(SERVERS)])
            yield ",".join([f"nats://127.0.0.1:{port}" for port in clients])
        finally:
            for process in processes:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.wait()


async def _ready(logs: list[Path]) -> None:
    """Returns when the servers have a leader for JetStream."""
    deadline = time.monotonic() + START_SECONDS
    while time.monotonic() < deadline:
        if any(log.exists() and "JetStream cluster new metadata leader" in log.read_text() for log in logs):
            return
        await asyncio.sleep(0.1)
    raise RefusedError(f"NATS has no leader {START_SECONDS:.0f} s after its start")
