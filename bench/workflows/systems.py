"""Starts a system's server, and its workers and callers as processes."""

import asyncio
import contextlib
import json
import os
import signal
import sys
import tempfile
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final

from bench.builds import ROOT
from bench.clusters import cluster
from bench.external import python_with
from bench.measure import RefusedError
from bench.workflows import servers
from bench.workflows.program import READY

OURS: Final = "kvstore"
SECONDS_MAX: Final = 300.0


class Program:
    """A running worker or caller. `program.py` has the other side."""

    def __init__(self, name: str, process: asyncio.subprocess.Process, log: IO[bytes]) -> None:
        self.pid = process.pid
        self._name = name
        self._process = process
        self._log = log

    async def call(self, command: str, *args: object) -> Any:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps([command, *args]).encode() + b"\n")
        return await self.read()

    async def read(self) -> Any:
        """Return the next value that the program prints."""
        assert self._process.stdout is not None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SECONDS_MAX):
                if line := await self._process.stdout.readline():
                    return json.loads(line)
        self._log.seek(0)
        raise RefusedError(f"{self._name} has exited or hangs:\n{self._log.read().decode(errors='replace')[-2000:]}")

    async def expect(self, value: str) -> None:
        if (found := await self.read()) != value:
            raise RefusedError(f"{self._name} printed {found!r} instead of {value!r}")

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)


@dataclass(frozen=True)
class System:
    name: str  # as in `on_NAME.py`
    target: str  # the address of its server
    python: str = sys.executable
    tuned_for: int = 0  # the number of runs at once for which the system is configured; 0 keeps its defaults
    code: Path = ROOT  # the folder of the build that the programs run
    source: Path | None = None  # the programs' file, if it is not `on_NAME.py` in that folder

    @contextlib.asynccontextmanager
    async def program(self, role: str) -> AsyncIterator[Program]:
        """Start a program in one of the roles that its module has, and wait until it is ready."""
        module = self.source.stem if self.source else f"bench.workflows.on_{self.name}"
        arguments = [module, role]
        if (self.name, role) == (OURS, "worker"):
            concurrency = [f"--concurrency={self.tuned_for}"] if self.tuned_for > 1 else []
            arguments = [OURS, role, f"{module}:app", "--log-level=error", *concurrency]
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("KV", "DBOS"))}
        environment |= {"BENCH_TARGET": self.target, "BENCH_TUNED_FOR": str(self.tuned_for)}
        if self.source:
            environment["PYTHONPATH"] = str(self.source.parent)
        with tempfile.TemporaryFile() as log:
            process = await asyncio.create_subprocess_exec(
                *(self.python, "-m", *arguments),
                env=environment,
                cwd=self.code,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                start_new_session=True,
            )
            program = Program(f"the {role} of {self.name}", process, log)
            try:
                await program.expect(READY)
                yield program
            finally:
                program.kill()
                await process.wait()


@contextlib.asynccontextmanager
async def serving(name: str) -> AsyncIterator[System]:
    """Start a system's server with no data. The peers' packages are installed into the user's cache."""
    if name == OURS:
        async with cluster(OURS) as (members, leader):
            yield System(name, members.urls[leader])
        return
    python = await python_with(Path(__file__).parent / "requirements.txt")
    async with servers.temporal() if name == "temporal" else servers.postgres() as target:
        system = System(name, target, python)
        if name == "absurd":
            async with system.program("install"):
                pass
        yield system
