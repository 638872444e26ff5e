"""OpenTelemetry spans for tasks and messages, by the messaging conventions.

OpenTelemetry is never imported before the program has imported it, and is used only once a tracer provider is set.

The trace context is added to a request only when the request is sent. The program's own task and operation objects are
not changed, so a trace context cannot end up in a schedule or in the identity of a workflow step.

The spans and their attributes:
- `send QUEUE` and `send TOPIC` cover the request that commits tasks or messages. They have
  `messaging.batch.message_count`, or the `messaging.message.id` and `kvstore.task.name` of a single task.
- `process TASK_NAME` covers an attempt and the report of its outcome, also if it times out or its child process dies.
  It has `messaging.message.id`, `kvstore.task.name`, `kvstore.attempt`, `kvstore.outcome`, and `kvstore.waits_for` if a
  run is suspended. Each attempt of a run is a child of the same `send` span.
- `step NAME` covers one try of a step, and has `kvstore.attempt`. A replayed step has no span.
- `process TOPIC` covers the body of a consumer's loop, for a message that has a trace context. It has
  `messaging.message.id`, and `messaging.consumer.group.name` or `messaging.destination.subscription.name`. For a batch,
  it begins a new trace with links to those of the messages, and has `messaging.batch.message_count`.

`send` and `process` spans also have `messaging.system`, `messaging.operation.name`, `messaging.operation.type` and
`messaging.destination.name`. A failed span has `error.type`: the exception's class with its module, as in
`shop.errors.Declined`, or `ValueError` for a built-in one. If the worker has no exception, as for an isolated task, it
is the outcome, such as `crashed`.

The program's propagators make the trace context, so baggage travels too. The client logs a warning for a header that it
has no room for. A task and its failure handler store the context, and each attempt of a schedule's task starts a new
trace. A message gets the context among its headers, unless it has a `traceparent` already, or is in a `client.txn` with
an `idempotency_key`.
"""

import os
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import lru_cache
from typing import Any, Final, TypeAlias

from kvstore.client.calls import Calls
from kvstore.client.calls.kept_keys import Kept, kept_keys
from kvstore.client.logs import Logger, log_once
from kvstore.common.queues import topics
from kvstore.common.queues.task_rules import HANDLER_BYTES_MAX, HEADER_BYTES_MAX, HEADERS_MAX
from kvstore.common.transactions import AnyPut, AnyTxn, all_ops, txn_of
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.pb.tasks_pb2 import Task, TaskCompleteRequest, TaskSubmitRequest
from kvstore.version import VERSION

log = Logger(__name__)

Span: TypeAlias = Any
_Request: TypeAlias = TaskSubmitRequest | TaskCompleteRequest | AnyTxn | PutRequest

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
    """Mark the span as failed. `kind` is the type of an error that is given as text."""
    from opentelemetry.trace import StatusCode

    if isinstance(error, BaseException):
        span.record_exception(error)
        span.set_attribute("error.type", _error_type(error))
        span.set_status(StatusCode.ERROR, type(error).__qualname__)
    else:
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


def sending(request: _Request, calls: Calls, *, has_idempotency_key: bool = False) -> AbstractContextManager[None]:
    """Add the trace context to a request's tasks and messages, with a `send` span for each queue and topic.

    Headers that would take the request, a task or a failure handler past its limit are left out.

    has_idempotency_key: the program may repeat the request in another trace, and the cluster requires the two
        requests to be equal. So add a context only where the cluster ignores it: to tasks.
    """
    if tracer() is None:
        return UNTRACED

    # Headers change the stored value of a message, so a message does not start a trace of its own.
    traces_messages = not has_idempotency_key and is_in_trace()
    tasks = _untraced_tasks(request)
    messages = _untraced_messages(request) if traces_messages else {}

    item_count = sum(map(len, tasks.values())) + sum(map(len, messages.values()))
    free_bytes = (calls.limits.request_bytes or REQUEST_BYTES) - request.ByteSize()
    return _send_spans(tasks, messages, _header_room(free_bytes, item_count))


def _header_room(free_bytes: int, item_count: int) -> int:
    """Return how many bytes of headers each task or message may get."""
    if not item_count:
        return 0
    # An item has one share for its headers, one for their copy in a failure handler, and one for what the member adds.
    shares = 3 * item_count
    return min(free_bytes // shares, HEADER_BYTES_MAX)


@contextmanager
def _send_spans(
    tasks_by_queue: dict[str, list[Task]], puts_by_topic: dict[str, list[AnyPut]], room: int
) -> Iterator[None]:
    """Keep a span open for each queue and topic, and add that span's context to what is sent there."""
    contexts = (kept_keys.get() or Kept()).trace_contexts
    with ExitStack() as stack:
        for queue, tasks in tasks_by_queue.items():
            identity = {"messaging.message.id": tasks[0].id, "kvstore.task.name": tasks[0].name}
            span = stack.enter_context(_send_span(queue, len(tasks), identity))
            headers = contexts.setdefault(("queue", queue), _headers_that_fit(carrier(span), room))
            for task in tasks:
                _add_to_task(task, headers)

        for topic, puts in puts_by_topic.items():
            span = stack.enter_context(_send_span(topic, len(puts), identity={}))
            headers = contexts.setdefault(("topic", topic), _headers_that_fit(carrier(span), room))
            for put in puts:
                _add_to_message(put, headers)
        yield


@contextmanager
def _send_span(destination: str, item_count: int, identity: dict[str, str]) -> Iterator[Span]:
    """identity: the attributes that describe the item, if there is only one."""
    from opentelemetry.trace import SpanKind

    attributes = _attributes("send", destination)
    if item_count > 1:
        attributes["messaging.batch.message_count"] = item_count
    else:
        attributes.update(identity)

    span = tracer().start_span(f"send {destination}", kind=SpanKind.PRODUCER, attributes=attributes)
    try:
        yield span
    except Exception as error:
        set_error(span, error)
        raise
    finally:
        span.end()


def _untraced_tasks(request: _Request) -> dict[str, list[Task]]:
    """Return the tasks that have no trace context yet, by queue."""
    tasks: dict[str, list[Task]] = defaultdict(list)
    for task in getattr(request, "tasks", ()):
        if not task.trace_context:
            tasks[task.queue or "default"].append(task)
    return tasks


def _untraced_messages(request: _Request) -> dict[str, list[AnyPut]]:
    """Return the puts of the messages that have no trace context yet, by topic."""
    puts: dict[str, list[AnyPut]] = defaultdict(list)
    for put in _puts_of(request):
        topic_and_key = topics.split_key(put.key)
        if topic_and_key is None or put.ignore_value:
            continue
        topic, _ = topic_and_key
        _, headers = topics.decode(put.value)
        if "traceparent" not in headers:
            puts[topic].append(put)
    return puts


def _puts_of(request: _Request) -> list[AnyPut]:
    if isinstance(request, PutRequest):
        return [request]
    return [op.request_put for op in all_ops(txn_of(request)) if op.HasField("request_put")]


def _headers_that_fit(headers: dict[str, str], room: int) -> dict[str, str]:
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
        for name, value in _headers_that_fit(headers, HANDLER_BYTES_MAX - task.on_failure.ByteSize()).items():
            task.on_failure.trace_context.add(name=name, value=value)


def _add_to_message(put: AnyPut, headers: dict[str, str]) -> None:
    value, own_headers = topics.decode(put.value)
    # Headers are stored in front of the message's value. Programs that read the raw value do not expect that, so by
    # default a message without headers of its own gets no trace headers.
    if own_headers or os.environ.get(ALL_MESSAGES, "").lower() == "true":
        put.value = topics.encode(value, headers | own_headers)


# Workflow steps


def step(name: str, number: int) -> AbstractContextManager[object]:
    """Return the span of one try of a workflow's step."""
    if tracer() is None:
        return UNTRACED
    return _step_span(name, number)


@contextmanager
def _step_span(name: str, number: int) -> Iterator[None]:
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
