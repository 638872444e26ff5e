"""Measurements with other projects' load generators: h2load and `etcdctl check perf`."""

import asyncio
import contextlib
import filecmp
import os
import re
import shutil
import signal
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from bench.channel import framed
from bench.clusters import BIN, cpu_seconds
from bench.measure import Numbers, RefusedError, Scene
from bench.messages import PUT, RANGE, VALUE_BYTES, field

H2LOAD_HELP: Final = "h2load is not installed (Debian: apt install nghttp2-client)"
UNIT_MS: Final = {"us": 0.001, "ms": 1.0, "s": 1000.0}
PERF_SECONDS: Final = 180.0
INSTALL_SECONDS: Final = 600.0
CACHE: Final = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "kvstore-bench"


class NotInstalledError(Exception):
    """The tool is not installed. The message says how to get it."""


async def run(
    *command: str, seconds: float, cwd: Path | None = None, environment: Mapping[str, str] | None = None
) -> tuple[int, str]:
    """Run a command, and return its exit code and output.

    The process and its children are killed after `seconds`. `environment` is added to this process's environment.
    """
    process = await asyncio.create_subprocess_exec(
        *command,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        stdin=asyncio.subprocess.DEVNULL,
        start_new_session=True,
        cwd=cwd,
        env={**os.environ, "ETCDCTL_API": "3", **(environment or {})},
    )
    try:
        output, _ = await asyncio.wait_for(process.communicate(), seconds)
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    assert process.returncode is not None
    return process.returncode, output.decode(errors="replace")


async def install(*command: str) -> None:
    code, output = await run(*command, seconds=INSTALL_SECONDS, environment={"GOBIN": str(CACHE)})
    if code:
        raise NotInstalledError(f"{' '.join(command)} failed: {output[-500:]}")


async def python_with(requirements: Path) -> str:
    """Install the requirements into a virtual environment in the user's cache, and return its Python."""
    venv = CACHE / requirements.parent.name
    python = str(venv / "bin/python")
    installed = venv / requirements.name
    if not installed.exists() or not filecmp.cmp(installed, requirements):
        await install(sys.executable, "-m", "venv", str(venv))
        await install(python, "-m", "pip", "install", "-q", "-r", str(requirements))
        shutil.copy(requirements, installed)
    return python


async def h2load(scene: Scene, *, put: bool, connections: int = 100, each: int = 10) -> Numbers:
    """Run h2load. It repeats a single request, since it cannot vary requests.

    h2load ignores the gRPC status, so the revision and the bytes received must show that the calls succeeded.
    """
    tool = shutil.which("h2load")
    if tool is None:
        raise NotInstalledError(H2LOAD_HELP)
    count = scene.effort.h2load
    key = scene.keys.prefix + b"h2load"
    message = field(1, key) + (field(2, b"v" * VALUE_BYTES) if put else b"")
    if not put:
        await scene.members.ask(scene.leader, PUT, field(1, key) + field(2, b"v" * VALUE_BYTES))
    with tempfile.NamedTemporaryFile(prefix="bench-body-") as body:
        body.write(framed(message))
        body.flush()
        before = await scene.state()
        cpu = cpu_seconds(scene.members.pids)
        code, output = await run(
            *(tool, "-n", str(count), "-c", str(connections), "-m", str(each), "-t", "1", "-d", body.name),
            *("-H", "content-type: application/grpc", "-H", "te: trailers"),
            scene.leader_url + (PUT if put else RANGE),
            seconds=PERF_SECONDS,
        )
        cpu = cpu_seconds(scene.members.pids) - cpu
        after = await scene.state()
    rate = re.search(r"finished in [\d.]+\w+, ([\d.]+) req/s", output)
    succeeded = re.search(r"(\d+) succeeded", output)
    sizes = re.search(r"\((\d+)\) data", output)
    mean = re.search(r"time for request: +\S+ +\S+ +([\d.]+)(us|ms|s)", output)
    if code or not (rate and succeeded and sizes and mean) or int(succeeded[1]) != count:
        raise RefusedError(f"h2load failed:\n{output}")
    moved = after.revision - before.revision
    if moved != (count if put else 0):
        raise RefusedError(f"the revision moved by {moved} where h2load counts {count} successes")
    if not put and int(sizes[1]) < count * VALUE_BYTES:
        raise RefusedError(f"h2load got {sizes[1]} bytes for {count} gets: not all can hold the value")
    return {"rate": float(rate[1]), "mean_ms": float(mean[1]) * UNIT_MS[mean[2]], "cpu_us": cpu / count * 1e6}


async def check_perf(scene: Scene, *, load: str) -> Numbers:
    """Run `etcdctl check perf`, which puts for a minute at its own rate. Returns its verdict and its figures."""
    before = await scene.state()
    code, output = await run(
        *(str(BIN / "etcdctl"), f"--endpoints={','.join(scene.members.urls)}", "check", "perf", f"--load={load}"),
        seconds=PERF_SECONDS,
    )
    rate = re.search(r"Throughput (?:is|too low:) (\d+) writes/s", output)
    slowest = re.search(r"Slowest request took (?:too long: )?([\d.]+)s", output)
    deviation = re.search(r"Stddev (?:is|too high:) ([\d.]+)s", output)
    if not (rate and slowest and deviation):
        raise RefusedError(f"etcdctl check perf ended with {code}:\n{output[-2000:]}")
    moved = (await scene.state()).revision - before.revision
    if moved < int(rate[1]):
        raise RefusedError(f"the revision moved by {moved} only")
    return {
        "rate": float(rate[1]),
        "slowest_ms": float(slowest[1]) * 1000,
        "stddev_ms": float(deviation[1]) * 1000,
        "passed": code == 0,
    }
