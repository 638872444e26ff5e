"""Runs the workers and clients of a workload as processes that stay connected between turns."""

import asyncio
import contextlib
import json
import os
import signal
import tempfile
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, Final

from bench.builds import ROOT, python_of
from bench.measure import RefusedError

SECONDS_MAX: Final = 300.0


class Program:
    """A running worker or client. Its commands and their results are lines of JSON."""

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

    def pause(self) -> None:
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    def kill(self) -> None:
        self._signal(signal.SIGKILL)

    def _signal(self, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, number)


def on_build(code: Path | None, python: str = "") -> list[str]:
    """Return a command like `python -m`, which imports from the folder `code`."""
    return [python or python_of(code), "-m", "bench.on_build", str((code or ROOT).resolve())]


@contextlib.asynccontextmanager
async def running(name: str, command: Sequence[str], environment: Mapping[str, str]) -> AsyncIterator[Program]:
    """Start a program, and afterwards kill it with its children."""
    inherited = {key: value for key, value in os.environ.items() if not key.startswith(("KV", "DBOS"))}
    with tempfile.TemporaryFile() as log:
        process = await asyncio.create_subprocess_exec(
            *command,
            env={**inherited, **environment},
            cwd=ROOT,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=log,
            start_new_session=True,
        )
        program = Program(name, process, log)
        try:
            yield program
        finally:
            program.kill()
            await process.wait()
