"""The OpenTelemetry spans of the messages that a consumer or an ordered subscriber handles."""

from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any, Final, NamedTuple, final

from kvstore.client.tracing import Span, set_error, start_processing, tracer
from kvstore.client.types import Change, Message

_DELIVERY: Final = "kvstore.delivery"  # the key, in an OpenTelemetry context, of the message that is being handled


class _Delivery(NamedTuple):
    """The message that is being handled."""

    owner: ConsumerSpans
    key: int  # the id() of the message
    span: Span
    outer_context: Any  # the context to restore afterwards


@final
class ConsumerSpans:
    """Makes a `process` span current while the body of a consumer's loop handles a message that has a trace context.

    A generator does not learn of an exception in the loop's body, and `break` does not resume it. The span of such a
    message ends with the consumer's `with` block, or when its thread or task begins another loop.
    """

    def __init__(self, attribute: str, name: str) -> None:
        self._attributes = {attribute: name}
        self._open_spans: dict[int, Span] = {}  # by the id() of the message

    def around[M: (Message, Change, list[Message])](self, items: Iterator[M]) -> Iterator[M]:
        return items if tracer() is None else self._around(items)

    def around_async[M: (Message, Change, list[Message])](self, items: AsyncIterator[M]) -> AsyncIterator[M]:
        return items if tracer() is None else self._around_async(items)

    def _around[M: (Message, Change, list[Message])](self, items: Iterator[M]) -> Iterator[M]:
        self._end_abandoned_span()
        for item in items:
            self._begin_span(item)
            yield item
            self.restore_context()
            self._end_span(id(item))

    async def _around_async[M: (Message, Change, list[Message])](self, items: AsyncIterator[M]) -> AsyncIterator[M]:
        self._end_abandoned_span()
        async for item in items:
            self._begin_span(item)
            yield item
            self.restore_context()
            self._end_span(id(item))

    def _end_abandoned_span(self) -> None:
        """End the span that is still current if an earlier loop was left with `break`."""
        key = self.restore_context()
        if key is not None:
            self._end_span(key)

    def _begin_span(self, item: Message | Change | list[Message]) -> None:
        from opentelemetry import context

        outer_context = context.get_current()
        span = self._start_batch_span(item) if isinstance(item, list) else self._start_message_span(item)
        if span is None:
            return
        key = id(item)
        self._end_span(key)
        self._open_spans[key] = span
        context.attach(context.set_value(_DELIVERY, _Delivery(self, key, span, outer_context)))

    def _start_batch_span(self, batch: list[Message]) -> Span | None:
        """A span has only one parent, so a batch starts a trace of its own, with links to those of its messages."""
        from opentelemetry import context, propagate, trace

        parents = [propagate.extract(message.headers, context.Context()) for message in batch]
        senders = [trace.get_current_span(parent).get_span_context() for parent in parents]
        links = [sender for sender in senders if sender.is_valid]
        if not links:
            return None
        attributes = {**self._attributes, "messaging.batch.message_count": len(batch)}
        span = start_processing(batch[0].topic, batch[0].topic, {}, attributes)
        for link in links:
            span.add_link(link)
        return span

    def _start_message_span(self, item: Message | Change) -> Span | None:
        from opentelemetry import propagate

        if isinstance(item, Message):
            message = item
        elif item.event.type == "DELETE":
            return None
        else:
            message = Message.of(item)
        if message.headers.keys().isdisjoint(propagate.get_global_textmap().fields):
            return None  # the message has no trace context

        change = message.change
        attributes = {**self._attributes, "messaging.message.id": f"{change.revision}.{change.sub}"}
        return start_processing(message.topic, message.topic, message.headers, attributes)

    def _end_span(self, key: int) -> None:
        if (span := self._open_spans.pop(key, None)) is not None:
            span.end()

    def restore_context(self) -> int | None:
        """Restore the context that preceded the current message's span. Returns the span's key, or None without one.

        OpenTelemetry's `detach` would fail if the loop has moved to another thread or task since `attach`.
        """
        if tracer() is None:
            return None
        from opentelemetry import context, trace

        delivery = context.get_value(_DELIVERY)
        if not isinstance(delivery, _Delivery):
            return None
        if delivery.owner is not self or delivery.span is not trace.get_current_span():
            return None
        context.attach(delivery.outer_context)
        return delivery.key

    def failed(self, item: Message | Change | Sequence[Message], error: BaseException | str) -> None:
        if (span := self._open_spans.get(id(item))) is not None:
            set_error(span, error)

    def close(self, error: BaseException | None) -> None:
        """End all spans. `error` is what the loop's body has raised."""
        current_key = self.restore_context()
        span = None if current_key is None else self._open_spans.get(current_key)
        if span is not None and isinstance(error, Exception):
            set_error(span, error)
        for key in list(self._open_spans):
            self._end_span(key)
