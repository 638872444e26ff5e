"""Tasks that misbehave, for workers and child processes to import."""

import asyncio
import ctypes
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from kvstore.rpc import ChannelTls
from kvstore.tasks import App, TimeLimitExceeded, current

_TLS = dict(
    zip(("ca_file", "cert_file", "key_file"), map(Path, os.environ.get("UNRULY_TLS", "").split()), strict=False)
)
_LOGIN = {"user": "root", "password": "root", "tls": ChannelTls(**_TLS)} if _TLS else {}
app = App("127.0.0.1:1", **_LOGIN)  # the tests give the real endpoints to the worker
hooked: list[str] = []


@app.around_process
def note_process() -> Iterator[None]:
    hooked.append(f"process {os.getpid()}")
    yield
    if folder := os.environ.get("UNRULY_EXITS"):
        Path(folder, str(os.getpid())).touch()


@app.task(isolated=True, retries=0)
def describe_child(megabytes: int = 0) -> dict:
    hooked.append("x" * (megabytes << 20))
    return {"pid": os.getpid(), "endpoints": app.endpoints, "hook": hooked[0]}


@app.task(isolated=True, retries=0)
def use_multiprocessing() -> int:
    context = multiprocessing.get_context("fork")
    sleeper = context.Process(target=time.sleep, args=(3600,))
    sleeper.start()
    sleeper.terminate()
    sleeper.join()
    with context.Pool(1) as pool:
        return pool.apply(abs, (-3,))


@app.task(isolated=True, retries=0)
def start_family(path: str) -> None:
    """Start two subprocesses, write their ids and this process's id to the file, and return when the file is
    deleted.
    """
    started = [subprocess.Popen(["sleep", "3600"], start_new_session=detached) for detached in (False, True)]
    draft = Path(f"{path}.draft")
    draft.write_text(" ".join(map(str, [os.getpid(), *[one.pid for one in started]])))
    draft.rename(path)
    while os.path.exists(path):
        time.sleep(0.02)


@app.task(isolated=True, retries=0)
async def exit_in_child() -> None:
    sys.exit(7)


@app.task(retries=0)
def hold_gil(seconds: int) -> None:
    ctypes.PyDLL(None).sleep(seconds)


@app.task(retries=0)
def wait_for_file(path: str) -> None:
    current().progress("waiting")
    while not os.path.exists(path):
        time.sleep(0.02)


@app.task(retries=0, run_timeout=0.2)
async def block_loop() -> None:
    time.sleep(3600)


@app.task(retries=0)
async def exit_in_subtask() -> None:
    async def leave() -> None:
        sys.exit(3)

    await asyncio.create_task(leave())


@app.task(retries=0)
def terminate_fork() -> int | None:
    sleeper = multiprocessing.get_context("fork").Process(target=time.sleep, args=(3600,))
    sleeper.start()
    sleeper.terminate()
    sleeper.join()
    return sleeper.exitcode


@app.task
def ping() -> int:
    return os.getpid()


@app.task(retries=0)
def ignore_time_limit(path: str) -> None:
    """Write this process's id to the file when the time is up, and go on."""
    try:
        time.sleep(3600)
    except TimeLimitExceeded:
        Path(path).write_text(str(os.getpid()))
        time.sleep(3600)


@app.task
async def ping_on_loop() -> int:
    return os.getpid()
