"""Compares kvstore's topics with NATS JetStream: publish rate and delivery latency.

Both have three servers, and a message is on two disks before it is acknowledged (sync_interval: always). Each system
uses its own Python client. The NATS server is built from its Go module, into the user's cache.
"""

import asyncio
import contextlib
import json
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from bench.external import CACHE, NotInstalledError, install, python_with, run
from bench.measure import Effort, Numbers, RefusedError, Scene
from tests.support.ports import free_ports

HERE: Final = Path(__file__).parent
MODULE: Final = "github.com/nats-io/nats-server/v2@v2.15.3"
SERVERS: Final = 3
START_SECONDS: Final = 60.0
SECONDS_MAX: Final = 600.0

_rates: dict[str, float] = {}  # NATS's rates in this round, by part; latencies are comparable only at equal load


async def ours(part: str, scene: Scene) -> Numbers:
    program = [sys.executable, "-m", "bench.topics.on_kvstore"]
    return await _race(part, program, scene.members.system, scene.leader_url, scene.effort, scene.members.code)


async def peer(part: str, name: str, effort: Effort) -> Numbers:
    if shutil.which("nats-server", path=str(CACHE)) is None:
        if shutil.which("go") is None:
            raise NotInstalledError("Go is not installed (Debian: apt install golang)")
        await install("go", "install", MODULE)
    python = await python_with(HERE / "requirements.txt")
    async with _servers() as target:
        _rates.pop(part, None)
        found = await _race(part, [python, str(HERE / "on_nats.py")], name, target, effort, HERE)
    _rates[part] = found.get("rate", 0.0)
    return found


async def _race(part: str, program: list[str], system: str, target: str, effort: Effort, cwd: Path | None) -> Numbers:
    command = [*program, part, str(effort.seconds), str(_rates.get(part, 0.0))]
    code, output = await run(
        *command, seconds=SECONDS_MAX, cwd=cwd, environment={"BENCH_TARGET": target, "BENCH_SYSTEM": system}
    )
    if code:
        raise RefusedError(f"messages cannot be published or read: {output[-2000:]}")
    found: Numbers = json.loads(next(line for line in output.splitlines() if line.startswith("{")))
    return found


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
