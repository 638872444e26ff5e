"""Snapshots and backups that a client downloads: the only streams that keep files on the member's disk.

All other streams read the store anew for each message, so their clients may pause for as long as they like.
"""

import asyncio
import math
from collections.abc import AsyncGenerator
from typing import Final

import structlog

from kvstore.errors import Code, KvError
from kvstore.operations.erasure.eraser import Eraser
from kvstore.operations.recovery.backups import STALL_SECONDS
from kvstore.store.replica import Replica

log = structlog.get_logger(__name__)


ERASURE_STALL_SECONDS: Final = 10.0  # used instead of STALL_SECONDS while an erasure waits for the download
CHECK_SECONDS: Final = 1.0


async def until_stalled[T](replica: Replica, eraser: Eraser, parts: AsyncGenerator[T]) -> AsyncGenerator[T]:
    """Yield from `parts`. If the client stalls, close `parts`, and raise KvError when the client resumes.

    A separate task does the closing, because this generator is suspended while the transport waits for the client.
    """
    now = asyncio.get_running_loop().time
    # When the part that the client has not read yet was yielded. This is infinite while no part is unread.
    unread_since = math.inf
    abandon_reason = ""  # empty while the download may go on

    async def close_when_stalled() -> None:
        nonlocal abandon_reason
        while not abandon_reason:
            await asyncio.sleep(CHECK_SECONDS)
            abandon_reason = _reason_to_abandon(replica, eraser, now() - unread_since)
        log.warning("abandoned the download of a snapshot or backup", reason=abandon_reason)
        await parts.aclose()

    closing = asyncio.create_task(close_when_stalled())
    try:
        async for part in parts:
            unread_since = now()
            yield part
            unread_since = math.inf
            if abandon_reason:
                raise KvError(Code.ABORTED, f"kvstore: the download was abandoned, because {abandon_reason}")
    finally:
        if abandon_reason:
            await asyncio.shield(closing)  # that task is already closing `parts`
        else:
            closing.cancel()
            await parts.aclose()


def _reason_to_abandon(replica: Replica, eraser: Eraser, stalled_seconds: float) -> str:
    """Return why a download that has stalled for this long is given up, or "" if it may go on."""
    if stalled_seconds >= STALL_SECONDS:
        return f"nothing was read for {STALL_SECONDS:.0f} s"
    if stalled_seconds >= ERASURE_STALL_SECONDS and eraser.finished < replica.store.erasures:
        return f"nothing was read for {ERASURE_STALL_SECONDS:.0f} s, and an erasure was waiting"
    return ""
