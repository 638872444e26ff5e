"""Renews the lease and sends the heartbeats of a worker whose event loop is blocked.

This code runs in the *keeper*, a helper process that each worker starts.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, Protocol

from kvstore.client import Client
from kvstore.client.errors import ClientError
from kvstore.client.tasks.work import WorkStream

POLL_SECONDS: Final = 0.2
RENEW_SECONDS: Final = 1.0
HANDOVER_POLLS: Final = 25  # after a worker unblocks, wait this many polls for it to take back its task stream


class Watched(Protocol):
    """The keeper's view of its worker."""

    lease: int

    def is_blocked(self) -> bool: ...
    def interrupt_overdue(self) -> None: ...


def run(
    worker: Watched,
    endpoints: str | Sequence[str],
    options: dict[str, Any],
    queues: Sequence[str],
    reports_starts: bool,
) -> None:
    async def watch() -> None:
        async with Client(endpoints, **options) as client:
            await asyncio.gather(_renew_lease(client, worker), _hold_stream(client, worker, queues, reports_starts))

    asyncio.run(watch())


async def _renew_lease(client: Client, worker: Watched) -> None:
    while True:
        if worker.is_blocked():
            with suppress(ClientError):
                await client.lease_keep_alive_once(worker.lease, timeout=3 * RENEW_SECONDS)
                await asyncio.sleep(RENEW_SECONDS - POLL_SECONDS)
        await asyncio.sleep(POLL_SECONDS)


async def _hold_stream(client: Client, worker: Watched, queues: Sequence[str], reports_starts: bool) -> None:
    """Take over the task stream of a blocked worker, to send its heartbeats. It accepts no new tasks."""
    while True:
        if worker.is_blocked():
            stream = client.tasks.work(worker.lease, queues, capacity=0, reports_starts=reports_starts)
            stream.reconnects = False  # reconnecting would take the stream away from the recovered worker
            await _send_heartbeats(stream, worker)
        await asyncio.sleep(POLL_SECONDS)


async def _send_heartbeats(stream: WorkStream, worker: Watched) -> None:
    """Send heartbeats until the worker reconnects, which closes this stream, or until it is no longer blocked."""
    progress: dict[int, str] = {}  # an empty text for each of the worker's attempts, by fencing token

    async def read() -> None:
        with suppress(ClientError):
            async for message in stream:
                progress.update({attempt.token: "" for attempt in message.attempts})
                for token in message.cancelled:
                    progress.pop(token, None)

    reader = asyncio.create_task(read())
    polls_left = HANDOVER_POLLS
    while polls_left and not reader.done():
        worker.interrupt_overdue()
        if progress:
            stream.beat(progress)
        await asyncio.wait([reader], timeout=POLL_SECONDS)
        polls_left = HANDOVER_POLLS if worker.is_blocked() else polls_left - 1
    reader.cancel()
