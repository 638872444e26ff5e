"""OpenTelemetry spans for tasks and messages, by the messaging conventions.

OpenTelemetry is never imported before the program has imported it, and is used only once a tracer provider is set.

The trace context is added to a request only when the request is sent. The program's own task and operation objects are
not changed, so a trace context cannot end up in a schedule or in the identity of a workflow step.
"""

import os
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import lru_cache
from typing import Any, Final, TypeAlias

from kvstore.client.calls import Calls
from kvstore.client.logs import Logger, log_once
from kvstore.common import levels, topics
from kvstore.common.task_rules import HANDLER_BYTES_MAX, HEADER_BYTES_MAX, HEADERS_MAX
from kvstore.common.transactions import AnyPut, AnyTxn, all_ops, txn_of
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.pb.tasks_pb2 import Task, TaskCompleteRequest, TaskSubmitRequest
from kvstore.version import VERSION

log = Logger(__name__)

Span: TypeAlias = Any
_Request: TypeAlias = TaskSubmitRequest | TaskCompleteRequest | AnyTxn | PutRequest
_Batches: TypeAlias = dict[tuple[str, bool], list[Any]]  # tasks or puts, by destination and whether that is a queue

REQUEST_BYTES: Final = 1536 << 10  # the default limit on a request, which applies until the member's is known
FRAMING_BYTES: Final = 16  # at most this much is added to a header's name and value when it is encoded
ALL_MESSAGES: Final = "OTEL_PYTHON_KVSTORE_TRACE_ALL_MESSAGES"  # "true" also traces messages without headers
UNTRACED: Final = nullcontext()


def tracer() -> Any:
    """Return kvstore's tracer, or None if the program does not trace."""
    if "opentelemetry.trace" not in sys.modules:
        return None
    get_provider = getattr(sys.modules["opentelemetry.trace"], "get_tracer_provider", None)  # None during its import
    return None if get_provider is None else _tracer_of(get_provider())


@lru_cache(maxsize=1)
def _tracer_of(provider: Any) -> Any:
    from opentelemetry import trace

    disabled = os.environ.get("OTEL_PYTHON_DISABLED_INSTRUMENTATIONS", "").replace(" ", "").split(",")
    if "kvstore" in disabled or isinstance(provider, trace.ProxyTracerProvider | trace.NoOpTracerProvider):
        return None
    return provider.get_tracer("kvstore", VERSION)


def is_in_trace() -> bool:
    if tracer() is None:
        return False
    span = sys.modules["opentelemetry.trace"].get_current_span()
    return bool(span.get_span_context().is_valid)


def carrier(span: Span = None) -> dict[str, str]:
    """Return the headers that continue the trace under `span`, which is by default the current span."""
    from opentelemetry import propagate, trace

    headers: dict[str, str] = {}
    propagate.inject(headers, None if span is None else trace.set_span_in_context(span))
    return headers


def adopt(headers: Mapping[str, str]) -> None:
    """Continue the trace in `headers`, which come from `carrier`. The caller must discard its context afterwards."""
    if headers and tracer() is not None:
        from opentelemetry import context, propagate

        context.attach(propagate.extract(headers))


def set_error(span: Span, error: BaseException | str, kind: str = "_OTHER") -> None:
    from opentelemetry.trace import StatusCode

    if isinstance(error, BaseException):
        span.record_exception(error)
        kind = _error_type(error)
        error = type(error).__qualname__
    span.set_attribute("error.type", kind)
    span.set_status(StatusCode.ERROR, error)


def _error_type(error: BaseException) -> str:
    """Return the fully qualified name of the error's class, as OpenTelemetry has it in `exception.type`."""
    error_class = type(error)
    if error_class.__module__ == "builtins":
        return error_class.__qualname__
    return f"{error_class.__module__}.{error_class.__qualname__}"


def _attributes(operation: str, destination: str) -> dict[str, Any]:
    return {
        "messaging.system": "kvstore",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": destination,
    }


# Producers


def sending(request: _Request, calls: Calls, *, has_own_key: bool = False) -> AbstractContextManager[None]:
    """Add the trace context to a request's tasks and messages, with a `send` span for each queue and topic.

    Headers that would take the request, a task or a failure handler past its limit are left out.

    has_own_key: the program may repeat the request under its idempotency key, in another trace. The cluster compares
        the two requests. It ignores only the trace context of tasks, and only from feature level 7 on.
    """
    if tracer() is None:
        return UNTRACED
    batches = _by_destination(request)
    if has_own_key:
        for destination, is_queue in list(batches):
            is_context_ignored = is_queue and calls.is_at_level(levels.TASK_INDEX)
            if not is_context_ignored:
                del batches[destination, is_queue]

    request_bytes_max = calls.limits.request_bytes or REQUEST_BYTES
    return _sending(batches, request_bytes_max - request.ByteSize())


@contextmanager
def _sending(batches: _Batches, free_bytes: int) -> Iterator[None]:

    # Divide the request's free bytes into three shares per item: one for the item's trace headers, one for the copy in
    # a task's failure handler, and one as a margin for what the member adds.
    shares = 3 * sum(map(len, batches.values()))
    room = min(free_bytes // shares, HEADER_BYTES_MAX) if shares else 0
    spans = []
    with ExitStack() as stack:
        for (destination, is_queue), batch in batches.items():
            span = _start_sending(destination, is_queue, batch)
            spans.append(span)
            stack.callback(span.end)

            headers = _fitting(carrier(span), room)
            add_headers = _add_to_task if is_queue else _add_to_message
            for item in batch:
                add_headers(item, headers)
        try:
            yield
        except Exception as error:
            for span in spans:
                set_error(span, error)
            raise


def _start_sending(destination: str, is_queue: bool, batch: list[Any]) -> Span:
    from opentelemetry.trace import SpanKind

    attributes = _attributes("send", destination)
    if len(batch) > 1:
        attributes["messaging.batch.message_count"] = len(batch)
    elif is_queue:
        attributes["messaging.message.id"] = batch[0].id
        attributes["kvstore.task.name"] = batch[0].name
    return tracer().start_span(f"send {destination}", kind=SpanKind.PRODUCER, attributes=attributes)


def _by_destination(request: _Request) -> _Batches:
    """Return the tasks and the puts of messages that have no trace context yet."""
    batches: _Batches = defaultdict(list)
    for task in getattr(request, "tasks", ()):
        if not task.trace_context:
            batches[task.queue or "default", True].append(task)
    # Headers change the stored value of a message, so a message does not start a trace of its own.
    if is_in_trace():
        for put in _puts_of(request):
            topic_and_key = topics.split_key(put.key)
            if topic_and_key is None or put.ignore_value:
                continue
            topic, _ = topic_and_key
            _, headers = topics.decode(put.value)
            if "traceparent" not in headers:
                batches[topic, False].append(put)
    return batches


def _puts_of(request: _Request) -> list[AnyPut]:
    if isinstance(request, PutRequest):
        return [request]
    return [op.request_put for op in all_ops(txn_of(request))]


def _fitting(headers: dict[str, str], room: int) -> dict[str, str]:
    """Return the headers that fit into `room` bytes. `traceparent` has priority."""
    fitting: dict[str, str] = {}
    names = sorted(headers, key=lambda name: name != "traceparent")
    for name in names[:HEADERS_MAX]:
        text = name + headers[name]
        size = len(text) + FRAMING_BYTES
        if size <= room and text.isascii():
            fitting[name] = headers[name]
            room -= size

    left_out = sorted(headers.keys() - fitting.keys())
    if left_out:
        log_once(log, "left out trace headers that exceed a limit or are not ASCII", headers=tuple(left_out))
    return fitting


def _add_to_task(task: Task, headers: dict[str, str]) -> None:
    for name, value in headers.items():
        task.trace_context.add(name=name, value=value)
    if task.HasField("on_failure") and not task.on_failure.trace_context:
        for name, value in _fitting(headers, HANDLER_BYTES_MAX - task.on_failure.ByteSize()).items():
            task.on_failure.trace_context.add(name=name, value=value)


def _add_to_message(put: AnyPut, headers: dict[str, str]) -> None:
    value, own_headers = topics.decode(put.value)
    # Headers are stored in front of the message's value. Programs that read the raw value do not expect that, so by
    # default a message without headers of its own gets no trace headers.
    if own_headers or os.environ.get(ALL_MESSAGES, "").lower() == "true":
        put.value = topics.encode(value, headers | own_headers)


def step(name: str, number: int) -> AbstractContextManager[object]:
    """Return the span of one try of a workflow's step."""
    if tracer() is None:
        return UNTRACED
    return _step(name, number)


@contextmanager
def _step(name: str, number: int) -> Iterator[None]:
    with tracer().start_as_current_span(f"step {name}", attributes={"kvstore.attempt": number}) as span:
        try:
            yield
        except Exception as error:
            span.set_attribute("error.type", _error_type(error))
            raise


# Consumers


def start_processing(name: str, destination: str, headers: Mapping[str, str], attributes: dict[str, Any]) -> Span:
    """Start a `process` span in the trace of `headers`, and make it the current span."""
    from opentelemetry import context, propagate, trace

    parent = propagate.extract(headers, context.Context())
    sent = trace.get_current_span(parent).get_span_context()
    attributes = _attributes("process", destination) | attributes
    links = [trace.Link(sent)] if sent.is_valid else []
    span = tracer().start_span(f"process {name}", parent, trace.SpanKind.CONSUMER, attributes, links)
    context.attach(trace.set_span_in_context(span, parent))
    return span
