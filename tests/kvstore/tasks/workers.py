"""Runs workers for tests."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from kvstore.tasks import App, Worker
from tests.support.waiting import until


@asynccontextmanager
async def working(app: App, **options: Any) -> AsyncIterator[Worker]:
    worker = Worker(app, **{"grace": 0, **options})
    running = asyncio.create_task(worker.run())
    try:
        yield worker
    finally:
        worker.stop()
        await running


async def family(path: Path) -> list[psutil.Process]:
    """Wait until the task `start_family` has started its processes, and return them."""
    await until(path.exists)
    return [psutil.Process(int(pid)) for pid in path.read_text().split()]


def is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False
