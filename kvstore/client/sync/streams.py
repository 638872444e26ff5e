"""The blocking forms of watches, views, ordered subscriptions and consumers.

    with client.consume("mail", topic="orders") as messages:
        for message in messages:
            messages.done(message)

Each class wraps an asyncio object, its `_target`, which lives on the event loop of a background thread.
`_reach()` returns that thread and the target, and raises in a forked process, which must not use either.
"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from kvstore.client.consumer import Consumer
from kvstore.client.errors import ClientError, WatchCanceled
from kvstore.client.subscription import Subscription
from kvstore.client.sync.wrappers import BlockingContext, blocking
from kvstore.client.topics.gaps import PendingGap
from kvstore.client.types import Change, Event, Message, WatchResponse
from kvstore.client.view import View
from kvstore.client.watch import Watch


class SyncWatch(BlockingContext[Watch]):
    """The blocking form of `Watch`. Iteration waits for the next change, and stops when any thread calls `close`."""

    def __iter__(self) -> Iterator[WatchResponse]:
        while (response := self._next(None)) is not None:
            yield response

    def events(self) -> Iterator[Event]:
        """Iterate over individual events instead of responses."""
        for response in self:
            yield from response.events

    def next(self, timeout: float | None = None) -> WatchResponse:
        """Wait for the next response. Raises `TimeoutError` after `timeout` seconds; the watch stays open."""
        response = self._next(timeout)
        if response is None:
            raise WatchCanceled("the watch was closed")
        return response

    def _next(self, timeout: float | None) -> WatchResponse | None:
        """Return the next response, or None if the watch is closed."""

        async def arrived() -> WatchResponse | None:
            async with asyncio.timeout(timeout):
                return await anext(self._target, None)

        return self._loop_thread.run(arrived())

    def close(self) -> None:
        """Stop watching. What has already arrived can still be read."""
        self._loop_thread.call(self._target.close)


class SyncView[T](BlockingContext[View[T]]):
    """The blocking form of `View`, with the same attributes and methods. Threads can share it."""

    value: T
    revision: int
    error: ClientError | None
    staleness: float
    close = blocking(View.close)

    def __getattr__(self, name: str) -> Any:
        return self.__getattribute__(name) if name.startswith("_") else getattr(self._fork_safe_target, name)

    def changed(self, previous: T, timeout: float | None = None) -> T:
        return self._loop_thread.run(self._target.changed(previous, timeout))

    def __iter__(self) -> Iterator[T]:
        yield (value := self.value)
        with suppress(WatchCanceled):
            while True:
                yield (value := self.changed(value))


class _Consuming[C: (Consumer, Subscription)](BlockingContext[C]):
    """The base of wrappers whose target opens a tracing span around the handling of each message."""

    def __exit__(self, *error: Any) -> None:
        try:
            super().__exit__(*error)
        finally:
            # The background loop has restored only its own copy of the trace context, so restore this thread's too.
            self._target._spans.restore_context()


class SyncSubscription(_Consuming[Subscription]):
    """The blocking form of `Subscription`. It can be iterated once."""

    done = blocking(Subscription.done)
    ack = blocking(Subscription.ack)
    failed = blocking(Subscription.failed)

    def __iter__(self) -> Iterator[Change]:
        """Yield the changes after the offset. Raises `RuntimeError` while another thread is iterating."""
        _, subscription = self._reach()
        traced_changes = subscription._spans.around(self._changes())
        return subscription._iteration_guard.admit(traced_changes)

    def _changes(self) -> Iterator[Change]:
        """Yield the changes. Do not read ahead, because the subscription must know which change is being handled."""
        thread, target = self._reach()
        thread.run(target._restart())
        while True:
            item = target._next_ready() or thread.run(target._next())  # wake the loop only if no change is ready
            if item is None:
                return
            if isinstance(item, PendingGap):  # unread items have been pruned
                item.report_blocking(thread.run)
            else:
                yield item

    def has(self, change: Change | Message) -> bool:
        """Return whether `done` can still commit the change, as far as this subscriber knows."""
        return self._target.has(change)

    @property
    def is_caught_up(self) -> bool:
        """Whether the changes that existed when iteration began have been read."""
        return self._target.is_caught_up


class SyncConsumer(_Consuming[Consumer]):
    """The blocking form of `Consumer`. It can be iterated once."""

    done = blocking(Consumer.done)
    ack = blocking(Consumer.ack)
    failed = blocking(Consumer.failed)

    def __iter__(self) -> Iterator[Message]:
        return self._target._spans.around(self._messages())

    def _messages(self) -> Iterator[Message]:
        thread, consumer = self._reach()
        # Nothing is read ahead, because taking a message from the consumer starts its attempt.
        while True:
            item = consumer._inbox.poll() or thread.run(consumer._next())  # wake the loop only if no message is ready
            if item is None:
                return
            if isinstance(item, PendingGap):  # unread items have been pruned
                item.report_blocking(thread.run)
            else:
                yield item

    def batches(self, size: int) -> Iterator[list[Message]]:
        """Iterate over lists of up to `size` messages, as `Consumer.batches` does."""
        self._target._check_batch_size(size)
        return self._target._spans.around(self._batches(size))

    def _batches(self, size: int) -> Iterator[list[Message]]:
        thread, consumer = self._reach()
        while (item := thread.run(consumer._next_batch(size))) is not None:
            if isinstance(item, PendingGap):
                item.report_blocking(thread.run)
            else:
                yield item

    def has(self, message: Message | Sequence[Message]) -> bool:
        """Return whether each message is still assigned to this consumer, as far as the consumer knows."""
        return self._target.has(message)
