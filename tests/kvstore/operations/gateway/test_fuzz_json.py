"""Fuzzes the JSON gateway: any body on any path gets a well-formed response, and leaks no stream or task.

The handlers are stubs for every kind of RPC.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvstore.operations.gateway.json.routes import ROUTES
from kvstore.operations.gateway.json.rpc import Gateway
from kvstore.rpc.server.base import Call, Stream
from kvstore.rpc.server.gate import Gate
from kvstore.rpc.server.local import LocalMethods
from kvstore.rpc.server.rules import Rules
from tests.support.seed import tries_all
from tests.support.waiting import until

LIMIT = 4000
EXAMPLES = 300 if tries_all() else 100

leaves = st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.binary().map(repr) | st.just("YQ==")
names = st.sampled_from(sorted({name for route in ROUTES.values() for name in route.request.DESCRIPTOR.fields_by_name}))
documents = st.recursive(
    leaves, lambda inner: st.lists(inner) | st.dictionaries(names | st.text(max_size=3), inner), max_leaves=20
)
bodies = st.binary(max_size=200) | documents.map(lambda value: json.dumps(value).encode())
pieces = st.lists(bodies, min_size=1, max_size=4)


class Methods:
    """Serves every route with a stub that sends an empty message in response to each request."""

    def __init__(self) -> None:
        self.local = LocalMethods()
        self.open = 0
        for route in ROUTES.values():
            if route.client_streaming:
                self.local.add_stream(route.method, self.stream, Gate(Rules(), route.method))
            elif route.server_streaming:
                self.local.add_generated(route.method, _ServerStream())
            else:
                self.local.add_calls(route.method, self.calls, Gate(Rules(), route.method))

    def calls(self, calls: list[Call]) -> None:
        for call in calls:
            call.reply(b"")

    def stream(self, stream: Stream) -> _Echo:
        self.open += 1
        return _Echo(self, stream)


class _ServerStream:
    async def unary_stream(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        yield b""


class _Echo:
    def __init__(self, methods: Methods, stream: Stream) -> None:
        self._methods = methods
        self._stream = stream

    def received(self, messages: list[bytes]) -> None:
        self._stream.send([b""] * len(messages))

    def drained(self) -> None:
        pass

    def half_closed(self) -> None:
        self._stream.close()

    def closed(self) -> None:
        self._methods.open -= 1


async def post(gateway: Gateway, path: str, parts: list[bytes]) -> tuple[int, bytes]:
    waiting = [
        {"type": "http.request", "body": part, "more_body": number + 1 < len(parts)}
        for number, part in enumerate(parts)
    ]
    status = 0
    body = b""

    async def receive() -> dict[str, Any]:
        if waiting:
            return waiting.pop(0)
        await asyncio.Event().wait()
        raise AssertionError

    async def send(message: dict[str, Any]) -> None:
        nonlocal status, body
        status = message.get("status", status)
        body += message.get("body", b"")

    scope = {"type": "http", "method": "POST", "path": path, "headers": [], "client": None}
    await gateway(scope, receive, send)
    return status, body


@settings(max_examples=EXAMPLES, deadline=None, suppress_health_check=list(HealthCheck))
@given(path=st.sampled_from(sorted(ROUTES)), parts=pieces)
def test_any_body_gets_a_well_formed_response_and_leaks_nothing(path: str, parts: list[bytes]) -> None:
    async def run() -> None:
        methods = Methods()
        status, body = await asyncio.wait_for(post(Gateway(methods.local, LIMIT), path, parts), 20)
        assert status in (200, 400, 429, 500)
        for line in body.splitlines():
            answer = json.loads(line)
            if status != 200:
                error = answer["error"]
                code = error["grpc_code"] if isinstance(error, dict) else answer["code"]
                assert code in (2, 3, 8), answer
        assert methods.open == 0
        await until(lambda: asyncio.all_tasks() == {asyncio.current_task()}, "no task is left")

    asyncio.run(run())
