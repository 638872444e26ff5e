"""Runs Postgres on loopback, with its data in a temporary directory, like the members' data."""

import asyncio
import contextlib
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, Final

from bench.external import NotInstalledError, run
from bench.measure import RefusedError
from tests.support.ports import free_ports

START_SECONDS: Final = 60.0
POSTGRES_SETTINGS: Final = (
    *("fsync=on", "synchronous_commit=on", "shared_buffers=256MB", "max_connections=200"),
    *("listen_addresses=127.0.0.1", "unix_socket_directories="),
)


def postgres_folder() -> Path:
    """Return the folder of Postgres's programs, which Debian does not put on the PATH."""
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if found is None:
        raise NotInstalledError("Postgres is not installed (Debian: apt install postgresql)")
    return Path(found).resolve().parent


@contextlib.asynccontextmanager
async def postgres() -> AsyncIterator[str]:
    """Run a new Postgres server, and yield its URL."""
    programs = postgres_folder()
    [port] = free_ports(1)
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        options: dict[str, Any] = {"cwd": folder}
        if os.geteuid() == 0:  # Postgres must run as an unprivileged user
            nobody = pwd.getpwnam("nobody")
            os.chown(folder, nobody.pw_uid, nobody.pw_gid)
            options |= {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
        create = [
            programs / "initdb",
            "--pgdata=data",
            "--username=bench",
            "--auth=trust",
            "--encoding=UTF8",
            "--no-sync",
        ]
        await asyncio.to_thread(subprocess.run, create, stdout=subprocess.DEVNULL, check=True, **options)
        await asyncio.to_thread(os.sync)  # much faster than the syncs of initdb
        serve = [f"{programs}/postgres", "-D", "data", f"--port={port}", *[f"--{one}" for one in POSTGRES_SETTINGS]]
        probe = [
            f"{programs}/pg_isready",
            "--host=127.0.0.1",
            f"--port={port}",
            "--username=bench",
            "--dbname=postgres",
        ]
        async with _serving(serve, probe, options):
            yield f"postgresql://bench@127.0.0.1:{port}/postgres"


@contextlib.asynccontextmanager
async def _serving(command: Sequence[str], probe: Sequence[str], options: dict[str, Any]) -> AsyncIterator[None]:
    """Start a server, and wait until the command `probe` succeeds."""
    with tempfile.TemporaryFile() as log:
        process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True, **options)  # noqa: ASYNC220
        try:
            deadline = time.monotonic() + START_SECONDS
            while (await run(*probe, seconds=START_SECONDS))[0]:
                if process.poll() is not None or time.monotonic() > deadline:
                    log.seek(0)
                    raise RefusedError(f"{command[0]} did not start:\n{log.read().decode(errors='replace')[-2000:]}")
                await asyncio.sleep(0.1)
            yield
        finally:
            # Each of its processes has its own session, so only the server itself can stop them all.
            process.send_signal(signal.SIGQUIT)
            process.wait()
