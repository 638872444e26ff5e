"""Runs other programs, and installs the peers of the benchmark into the user's cache."""

import asyncio
import contextlib
import filecmp
import os
import shutil
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

INSTALL_SECONDS: Final = 600.0
CACHE: Final = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "kvstore-bench"


class NotInstalledError(Exception):
    """The tool is not installed. The message says how to get it."""


async def run(*command: str, seconds: float, environment: Mapping[str, str] | None = None) -> tuple[int, str]:
    """Run a command, and return its exit code and output.

    The process and its children are killed after `seconds`. `environment` is added to this process's environment.
    """
    process = await asyncio.create_subprocess_exec(
        *command,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        stdin=asyncio.subprocess.DEVNULL,
        start_new_session=True,
        env={**os.environ, **(environment or {})},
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
