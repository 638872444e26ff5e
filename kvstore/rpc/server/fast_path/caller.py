"""What a service can learn about the caller of a fast-path method.

The native server's fast path serves calls without a task for each: see unary_calls.py and bidi_streams.py.
"""

from collections.abc import Mapping
from typing import Final

from kvstore.rpc.server.connection.request_parsing import RequestHead
from kvstore.rpc.server.connection.routing import ServerStream
from kvstore.rpc.server.session import ServerSession
from kvstore.rpc.wire import metadata

_NO_METADATA: Final[Mapping[str, str | bytes]] = {}


class FastPathRpc(ServerStream):
    """Implements `Rpc`, without inheriting from it, because a compiled class can have only one base."""

    __slots__ = ("_head", "_session")

    _head: RequestHead
    _session: ServerSession | None  # None once the call has finished

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        return dict(metadata.decode(self._head.headers)) if self._session is not None else _NO_METADATA

    def text(self, name: str) -> str:
        return self._head.text(name)

    @property
    def peer(self) -> str:
        return self._session.peer if self._session is not None else ""

    @property
    def common_name(self) -> str:
        return self._session.common_name if self._session is not None else ""

    @property
    def is_inner(self) -> bool:
        return False

    def slow_down(self) -> None:
        """Throttle reads from the caller's connection for a while."""
        if self._session is not None:
            self._session.slow_down()

    def hang_up(self) -> None:
        if self._session is not None:
            self._session.drain()
