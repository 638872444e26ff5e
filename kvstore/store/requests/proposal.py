"""Proposal: one request of a client on its way to the log, with the callback for its result."""

import asyncio
from collections.abc import Callable
from typing import Any, final

from kvstore.pb.command_pb2 import Request
from kvstore.store.state.applier import Result
from kvstore.store.state.command import Op, encode_request


@final
class Proposal:
    """One request for the log. `done` is called exactly once, on the event loop, with a result or a KvError."""

    __slots__ = ("auth_revision", "done", "idempotency_tag", "op", "raw", "request_id", "user")

    def __init__(
        self,
        op: Op,
        raw: bytes,
        done: Callable[[Result], None],
        user: str = "",
        auth_revision: int = 0,
        request_id: str = "",
        tag: bytes = b"",
    ) -> None:
        self.op = op
        self.raw = raw  # the encoded request as the client sent it
        self.done = done
        self.user = user
        self.auth_revision = auth_revision
        self.request_id = request_id
        self.idempotency_tag = tag  # empty if the call has no idempotency key (idempotency_tags.py)

    def decode(self) -> Request:
        """Return the request as apply will see it, but without its origin. Raises DecodeError."""
        encoded = encode_request(
            self.op, self.raw, member=0, boot=0, sequence=0, user=self.user, auth_revision=self.auth_revision
        )
        return Request.FromString(encoded)


@final
class Answer:
    """A callback that sets the result of a future, unless the future was cancelled."""

    __slots__ = ("_future",)

    def __init__(self, future: asyncio.Future[Any]) -> None:
        self._future = future

    def __call__(self, result: object) -> None:
        if not self._future.done():
            self._future.set_result(result)
