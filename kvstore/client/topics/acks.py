"""The acknowledgements of a consumer in a group: those that wait to be sent, and those that were sent recently.

An acknowledgement names a message by its task id and by the fencing token of its delivery.
"""

import asyncio
from collections import OrderedDict, deque
from contextlib import suppress
from functools import partial
from typing import Final, final

from kvstore.client.calls.retry_rules import OUTAGE_ERRORS
from kvstore.client.errors import ClientError, DataLoss, Overloaded, ResponseDropped
from kvstore.client.logs import Logger
from kvstore.client.tasks import TaskCalls
from kvstore.client.topics.inbox import Inbox
from kvstore.client.topics.throttling import retry_rate_limited
from kvstore.client.types import Message

log = Logger("kvstore.client.consumer")

BATCH_SIZE_MAX: Final = 500
RETRY_SECONDS: Final = 1.0
RECENT_ACKS_MAX: Final = 10_000
NO_WRITES: Final = 0  # the digest of an `ack`


@final
class RecentAcks:
    """Lets a consumer refuse a `done` or a `failed` for a message that it has already acknowledged."""

    def __init__(self) -> None:
        self.tokens: deque[int] = deque(maxlen=RECENT_ACKS_MAX)  # those that the cluster has confirmed
        # By token, a hash of the messages and writes of the acknowledgement that has committed, or still may.
        self.digests: OrderedDict[int, int] = OrderedDict()

    def note_sent(self, token: int, digest: int) -> None:
        self.digests.setdefault(token, digest)
        if len(self.digests) > RECENT_ACKS_MAX:
            self.digests.popitem(last=False)

    def note_refused(self, tokens: list[int]) -> None:
        for token in tokens:
            self.digests.pop(token, None)


@final
class AckBatcher:
    """Sends acknowledgements in the background. Those that are added during one request form the next batch."""

    def __init__(self, tasks: TaskCalls, inbox: Inbox, recent: RecentAcks) -> None:
        self._tasks = tasks
        self._inbox = inbox
        self._recent = recent
        self._pending: list[tuple[str, int]] = []  # task ids and tokens, until the cluster has confirmed them
        self._sender: asyncio.Task[None] | None = None

    def add(self, message: Message) -> None:
        self._pending.append((message.task, message.token))
        self._recent.note_sent(message.token, NO_WRITES)
        if self._sender is None:
            self._sender = asyncio.create_task(self._send_all())

    def is_pending(self, message: Message) -> bool:
        return (message.task, message.token) in self._pending

    async def flush(self) -> None:
        """Wait until nothing is pending. Cancelling this wait does not stop the sending."""
        if self._sender is not None:
            await asyncio.wait([self._sender])

    async def close(self, timeout: float) -> None:
        """Wait until nothing is pending, or stop sending after `timeout` seconds."""
        if self._sender is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await self._sender

    async def _send_all(self) -> None:
        try:
            while self._pending:
                await self._send_batch()
        except ClientError as error:  # a permanent error, which the consumer's next call raises
            self._pending.clear()
            self._inbox.receiver.set_background_error(error)
        finally:
            self._sender = None

    async def _send_batch(self) -> None:
        """Send the oldest acknowledgements. After a temporary error, pause and leave them pending."""
        batch = self._pending[:BATCH_SIZE_MAX]
        tokens = [token for _, token in batch]
        complete = partial(self._tasks.complete_many, batch)
        try:
            await self._inbox.await_acknowledgement(tokens, retry_rate_limited(complete))
        except (*OUTAGE_ERRORS, Overloaded, ResponseDropped, DataLoss) as error:
            self._inbox.raise_if_client_closed()
            log.warning("could not acknowledge messages; retrying", reason=error.message)
            await asyncio.sleep(RETRY_SECONDS)
            return

        del self._pending[: len(batch)]
        for token in tokens:
            self._inbox.receiver.forget(token)
            self._recent.tokens.append(token)
