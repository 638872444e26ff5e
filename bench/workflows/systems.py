"""Starts a system's server, and its workers and callers as processes."""

import contextlib
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bench.builds import ROOT
from bench.clusters import cluster
from bench.external import python_with
from bench.programs import Program, on_build, running
from bench.workflows import servers
from bench.workflows.program import READY

OURS: Final = "kvstore"


@dataclass(frozen=True)
class System:
    name: str  # as in `on_NAME.py`
    target: str  # the address of its server
    python: str = sys.executable
    tuned_for: int = 0  # the number of runs at once for which the system is configured; 0 keeps its defaults
    code: Path = ROOT  # the folder of the build that the programs run
    module: str = ""  # the programs' module, if it is not `on_NAME`

    @contextlib.asynccontextmanager
    async def program(self, role: str) -> AsyncIterator[Program]:
        """Start a program in one of the roles that its module has, and wait until it is ready."""
        module = self.module or f"bench.workflows.on_{self.name}"
        arguments = [module, role]
        if (self.name, role) == (OURS, "worker"):
            concurrency = [f"--concurrency={self.tuned_for}"] if self.tuned_for > 1 else []
            arguments = [OURS, role, f"{module}:app", "--log-level=error", *concurrency]
        environment = {"BENCH_TARGET": self.target, "BENCH_TUNED_FOR": str(self.tuned_for)}
        command = [*on_build(self.code, self.python), *arguments]
        async with running(f"the {role} of {self.name}", command, environment) as program:
            await program.expect(READY)
            yield program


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
