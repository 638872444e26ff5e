"""The type of an RPC method, such as `endpoint.kv.Put`, and the headers that a caller can add to it."""

import sys
from collections.abc import Awaitable
from typing import Any, Protocol, TypeAlias

Headers: TypeAlias = list[tuple[str, str]] | None


class Method[Q, R](Protocol):  # Q is the request, and R its response
    """An RPC of one member's stub."""

    def __call__(self, request: Q, /, *, timeout: float, metadata: Headers) -> Awaitable[R]: ...


def with_header[Q, R](method: Method[Q, R], header: tuple[str, str]) -> Method[Q, R]:
    """Return a method that also sends this header."""

    def call(request: Q, /, *, metadata: Headers, **options: Any) -> Awaitable[R]:
        return method(request, metadata=[header, *(metadata or ())], **options)

    return call


def trace_headers() -> Headers:
    """Return the headers that propagate the caller's trace, if the program uses OpenTelemetry."""
    if "opentelemetry.trace" not in sys.modules:
        return None
    from opentelemetry import propagate

    headers: dict[str, str] = {}
    propagate.inject(headers)
    return list(headers.items())
