"""Cancels and deletes tasks for the web UI, with the code that kvctl uses, so that both select the same tasks.

    POST /ui/tasks/cancel {"filters": {...}}                    lists what would be cancelled
    POST /ui/tasks/cancel {"filters": {...}, "among": [...]}    cancels what still matches, of these ids
    POST /ui/tasks/delete                                       the same, or {"id": "..."} for one task

`filters` is a TaskListRequest. The response is a stream as under /v3/: lines of progress, and then the result. Closing
the connection stops the work. These routes are private to the web UI.

The client's code makes ordinary requests in the caller's name, without a connection. So the permissions, rate limits
and audit rules are those of kvctl. A member loads this module, and with it the client, only for its first such action.
"""

import asyncio
import json
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any, Final, cast, final

from kvstore.client.calls import Calls
from kvstore.client.durations import InvalidOption
from kvstore.client.errors import ClientError, from_status
from kvstore.client.logs import collected_warnings
from kvstore.client.tasks import CancelledTasks, Deleted, TaskFilters
from kvstore.client.tasks.cancelling import CancellingCalls
from kvstore.client.tasks.deleting import DeletingCalls
from kvstore.client.tasks.records import state_name
from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.common.slots import Slots
from kvstore.errors import STOPPED, Code, KvError, retry_after
from kvstore.operations.gateway.json.body import Body, Disconnected, while_connected
from kvstore.operations.gateway.json.mapping import parse
from kvstore.operations.gateway.json.origin import origin_of
from kvstore.operations.gateway.json.responses import HTTP_STATUS, JSON, Receive, Scope, Send, error_document, respond
from kvstore.operations.gateway.json.routes import ROUTES
from kvstore.pb.tasks_pb2 import TaskListRequest, TaskListResponse
from kvstore.rpc.server.local import LocalMethods, Origin

LISTED_MAX: Final = 100_000  # the most tasks that one action reads, since it keeps their ids
READ_BYTES_MAX: Final = 128 * 2**20  # of all its responses, since it may keep whole tasks and journals
BODY_BYTES_MAX: Final = 8 * 2**20  # enough for that many ids of the usual length
BODY_MARKS_MAX: Final = 3 * LISTED_MAX  # commas and opening brackets; millions of values would take seconds to parse
REASONS_MAX: Final = 10
PROGRESS_SECONDS: Final = 0.5
PATIENCE_SECONDS: Final = 30.0  # for how long a request is repeated, as while the cluster elects a leader
REPEAT_SECONDS: Final = 0.2

_BUSY: Final = KvError(Code.RESOURCE_EXHAUSTED, "kvstore: too many such actions are under way; wait, or use kvctl")
_SLOTS: Final = Slots(each=2, total=4, refusal=_BUSY)
_RESPONSES: Final = {route.method: route.response for route in ROUTES.values()}


@dataclass(frozen=True, slots=True)
class _Order:
    filters: TaskFilters
    among: frozenset[str] | None  # None for a dry run
    id: str

    @staticmethod
    def parse(body: bytes) -> _Order:
        """Raises KvError."""
        if sum(map(body.count, b",[{")) > BODY_MARKS_MAX:
            raise KvError(Code.INVALID_ARGUMENT, "kvstore: the request has too many values")
        try:
            match json.loads(body):
                case {"id": str(id_), **rest} if id_.encode() and not rest:
                    return _Order({}, frozenset([id_]), id_)
                case {"filters": dict(filters), **rest} if not rest:
                    return _Order(_filters(filters), None, "")
                case {"filters": dict(filters), "among": list(among), **rest} if not rest:
                    return _Order(_filters(filters), frozenset(among), "")
        except (ValueError, TypeError, RecursionError) as error:
            raise KvError(Code.INVALID_ARGUMENT, f"kvstore: invalid request: {str(error)[:200]}") from None
        raise KvError(Code.INVALID_ARGUMENT, "kvstore: give either `id`, or `filters` and optionally `among`")


def _filters(document: dict[str, Any]) -> TaskFilters:
    filters: dict[str, Any] = {}
    for field, value in parse(TaskListRequest, json.dumps(document).encode(), is_strict=True).ListFields():
        if field.name in ("since_ms", "until_ms"):
            filters[field.name.removesuffix("_ms")] = value / 1000
        elif field.name in TaskFilters.__annotations__:
            filters[field.name] = state_name(value) if field.name == "state" else value
        else:
            raise ValueError(f"{field.name} is not a filter")
    return cast(TaskFilters, filters)


@final
class _Paths:
    """Stands in for the stub of a service. Each attribute is the path of a method."""

    def __init__(self, service: str) -> None:
        self._service = service

    def __getattr__(self, method: str) -> str:
        return f"/{self._service}/{method}"


_ENDPOINT: Final = SimpleNamespace(tasks=_Paths("kvstore.v1.Tasks"), kv=_Paths("etcdserverpb.KV"))


@final
class _LocalCalls:
    """The part of the client's `Calls` that cancelling and deleting need. Its methods raise `ClientError`."""

    def __init__(self, methods: LocalMethods, origin: Origin) -> None:
        self._methods = methods
        self._origin = origin
        self._read_bytes = 0
        self.listed = 0
        self.changed = 0

    async def read(self, pick: Callable[[Any], str], request: Any, _timeout: float | None) -> Any:
        response = await self._send(pick(_ENDPOINT), request)
        if isinstance(response, TaskListResponse):
            self.listed += len(response.tasks)
        self._read_bytes += response.ByteSize()
        if self.listed > LISTED_MAX or self._read_bytes > READ_BYTES_MAX:
            limits = f"{LISTED_MAX:,} tasks and {READ_BYTES_MAX >> 20} MiB"
            raise InvalidOption(f"the web UI reads at most {limits}; narrow the filters, or use kvctl")
        return response

    async def repeat(self, pick: Callable[[Any], str], request: Any, _timeout: float | None) -> Any:
        response = await self._send(pick(_ENDPOINT), request)
        self.changed += 1
        return response

    async def mutate(self, pick: Callable[[Any], str], request: Any, _timeout: float | None) -> Any:
        return await self._send(pick(_ENDPOINT), request)

    read_small = read

    async def _send(self, path: str, request: Any) -> Any:
        """All tries have one idempotency key, so a write is applied once."""
        origin = replace(self._origin, metadata={**self._origin.metadata, IDEMPOTENCY_KEY: uuid.uuid4().hex})
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            try:
                return _RESPONSES[path].FromString(await self._methods.call(path, request.SerializeToString(), origin))
            except KvError as error:
                pause = retry_after(error.message)
                may_pass = pause is not None or (error.code == Code.UNAVAILABLE and error != STOPPED)
                if not may_pass or time.monotonic() > deadline:
                    raise from_status(error.code, error.message, mutation=False) from None
            await asyncio.sleep(pause or REPEAT_SECONDS)


async def _act(action: str, order: _Order, calls: Calls) -> CancelledTasks | Deleted:
    if order.id:
        if action != "delete":
            raise InvalidOption("only a deletion takes an id")
        return await DeletingCalls(calls).delete(order.id, exact=True)
    options: dict[str, Any] = {"everything": True, "among": order.among, "dry_run": order.among is None}
    if action == "cancel":
        return await CancellingCalls(calls).cancel_all(**options, **order.filters)
    if "until" in order.filters:
        options["finished_before"] = time.time()  # in a list, `until` limits only the time of submission
    return await DeletingCalls(calls).delete_all(**options, **order.filters)


async def _last_line(action: str, order: _Order, calls: _LocalCalls) -> dict[str, Any]:
    warnings: list[str] = []
    collected_warnings.set(warnings)
    try:
        result = await _act(action, order, cast(Calls, calls))
    except ClientError as error:
        return {"error": {"code": int(error.code), "message": error.message}}

    # After a confirmation, only the confirmed tasks are of interest.
    reasons = [pair for pair in result.reasons.items() if order.among is None or pair[0] in order.among]
    return {
        "result": {
            "ids": result.ids,
            "refused": len(reasons),
            "reasons": reasons[:REASONS_MAX],
            "astray": len(result.astray) if isinstance(result, Deleted) else 0,
            "warnings": list(dict.fromkeys(warnings))[:REASONS_MAX],
        }
    }


async def serve(action: str, methods: LocalMethods, scope: Scope, receive: Receive, send: Send) -> None:
    """Serve one request. action: "cancel" or "delete"."""
    body = Body(receive, BODY_BYTES_MAX)
    try:
        origin = origin_of(scope)
        order = _Order.parse(await body.whole(methods.counts.uploads))
        with _SLOTS.take(origin.peer.rpartition(":")[0]):
            await while_connected(_stream(action, order, _LocalCalls(methods, origin), send), body.disconnect)
    except KvError as error:
        await respond(send, HTTP_STATUS[error.code], error_document(error))
    except Disconnected:
        pass


async def _stream(action: str, order: _Order, calls: _LocalCalls, send: Send) -> None:
    await send({"type": "http.response.start", "status": 200, "headers": [JSON]})
    async with asyncio.TaskGroup() as group:
        work = group.create_task(_last_line(action, order, calls))
        while not work.done():
            await asyncio.wait([work], timeout=PROGRESS_SECONDS)
            await _send_line(send, {"result": {"listed": calls.listed, "changed": calls.changed}})
    await _send_line(send, work.result())
    await send({"type": "http.response.body", "body": b""})


async def _send_line(send: Send, document: dict[str, Any]) -> None:
    await send({"type": "http.response.body", "body": json.dumps(document).encode() + b"\n", "more_body": True})
