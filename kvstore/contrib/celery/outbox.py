"""Sends a process's events and its replies to remote control, and holds them in memory during an outage.

Celery publishes these *notices* in its main loop, and retries some of them there without limit. That would stop time
limits and the replacement of child processes.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import cache
from typing import Final, final

from celery import current_app

from kvstore.client import Client
from kvstore.client.errors import ClientError
from kvstore.client.logs import Logger, log_once
from kvstore.contrib.celery.clients import RETRY_SECONDS, is_outage

WAIT_SECONDS: Final = 1.0
NOTICES_MAX: Final = 1000

log = Logger(__name__)


def carries_notices(exchange: str) -> bool:
    settings = current_app.conf
    return exchange in (settings.event_exchange, f"reply.{settings.control_exchange}.pidbox")


@final
class NoticeOutbox:
    def __init__(self) -> None:
        self._turn = asyncio.Lock()  # keeps the notices in order
        self._late: set[asyncio.Task[None]] = set()  # the notices for which nobody waits any more
        self._is_stalled = False  # a wait has timed out, and the cluster has not responded since

    async def send(self, publish: Callable[[], Awaitable[None]], *, is_heartbeat: bool) -> None:
        """Publish a notice. While the cluster responds, wait for it, so that notices do not pile up."""
        if self._is_stalled and is_heartbeat:
            return  # Celery would take a late heartbeat for a wrong clock
        if len(self._late) >= NOTICES_MAX:
            log_once(log, "too many events wait for the cluster; dropping new ones")
            return

        sending = asyncio.create_task(self._send_in_turn(publish))
        if not self._is_stalled:
            await asyncio.wait([sending], timeout=WAIT_SECONDS)
        if sending.done():
            sending.result()  # raises a refusal
            return
        self._is_stalled = True
        self._late.add(sending)
        sending.add_done_callback(self._forget)

    async def _send_in_turn(self, publish: Callable[[], Awaitable[None]]) -> None:
        async with self._turn:
            while True:
                try:
                    return await publish()
                except ClientError as error:
                    if not is_outage(error):
                        raise
                await asyncio.sleep(RETRY_SECONDS)

    def _forget(self, sending: asyncio.Task[None]) -> None:
        self._late.discard(sending)
        self._is_stalled = False
        if not sending.cancelled() and (error := sending.exception()):
            log.warning("event or reply was refused", reason=str(error))


@cache
def outbox_of(_client: Client) -> NoticeOutbox:
    return NoticeOutbox()
