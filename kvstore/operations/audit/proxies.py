"""Wrappers of RPCs, which pass everything on and end the audit event when the response is sent.

service --reply--> AuditedCall --reply--> the transport's call
"""

from collections.abc import Mapping
from typing import Any, Final, final

from kvstore.errors import KvError
from kvstore.operations.audit.event import Event
from kvstore.operations.audit.policy import HEAD_BYTES
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.waiting.window import Place

_HEAD_PARTS: Final = 4  # an event needs only the head of a response, which is within this many parts


class RpcProxy:
    """Implements `Rpc` by passing everything on to `_caller`."""

    __slots__ = ()
    _caller: Any  # the wrapped call or stream

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        return self._caller.metadata  # type: ignore[no-any-return]

    @property
    def peer(self) -> str:
        return self._caller.peer  # type: ignore[no-any-return]

    @property
    def common_name(self) -> str:
        return self._caller.common_name  # type: ignore[no-any-return]

    @property
    def is_inner(self) -> bool:
        return self._caller.is_inner  # type: ignore[no-any-return]

    def text(self, name: str) -> str:
        return self._caller.text(name)  # type: ignore[no-any-return]

    def slow_down(self) -> None:
        self._caller.slow_down()

    def hang_up(self) -> None:
        self._caller.hang_up()


@final
class AuditedCall(Event, RpcProxy):
    """Implements `Call`. It gets the outcome of a write even if the client has gone.

    The wrapper is also the call's event, which saves an allocation. `Event` supplies the constructor, which stores the
    wrapped call as `_caller`, and the method `end`.
    """

    __slots__ = ()

    @property
    def time_remaining(self) -> float | None:
        return self._caller.time_remaining  # type: ignore[no-any-return]

    @property
    def cancelled(self) -> bool:
        return self._caller.cancelled  # type: ignore[no-any-return]

    def holding(self, place: Place) -> Call:
        self._caller = self._caller.holding(place)
        return self

    def leave_place(self) -> None:
        self._caller.leave_place()

    def reply(self, response: bytes) -> None:
        self.end(error=None, response=response)
        self._caller.reply(response)

    def reply_in_parts(self, parts: list[bytes]) -> None:
        response_head = b"".join([part[:HEAD_BYTES] for part in parts[:_HEAD_PARTS]])
        self.end(error=None, response=response_head)
        self._caller.reply_in_parts(parts)

    def fail(self, error: KvError) -> None:
        self.end(error)
        self._caller.fail(error)
