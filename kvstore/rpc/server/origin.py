"""Describes the caller of an in-process call, which has no connection from which to learn about it.

The JSON gateway, for example, passes `Origin({"token": token}, peer="ipv4:10.0.0.7:51234", timeout=5.0)`.
LocalCall presents an Origin to the handler of a unary method, and LocalContext presents it to a generated servicer.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NoReturn, final

from kvstore.errors import Code, KvError
from kvstore.rpc.server.base import Call, Rpc


@dataclass(frozen=True, slots=True)
class Origin:
    """The identity, metadata and timeout of a caller."""

    # The metadata, with lower-case keys. It is left out of `repr` because it may hold a token.
    metadata: Mapping[str, str | bytes] = field(default_factory=dict, repr=False)
    peer: str = ""
    timeout: float | None = None  # in seconds
    # The common name in a gRPC client's certificate. The gateway leaves it empty, since the certificate that it sees
    # may belong to a proxy (CVE-2018-16886).
    common_name: str = ""
    # True for a nested call, which the member makes while serving a call that has already passed the rate limit.
    is_inner: bool = False


class Deadline:
    """Tracks the caller's remaining time."""

    def __init__(self, origin: Origin) -> None:
        self._loop = asyncio.get_running_loop()
        self._expires_at = None if origin.timeout is None else self._loop.time() + origin.timeout

    @property
    def remaining(self) -> float | None:
        return None if self._expires_at is None else max(0.0, self._expires_at - self._loop.time())


class RpcFromOrigin(Rpc):
    """A call or stream whose caller is described by an Origin."""

    def __init__(self, origin: Origin) -> None:
        self._origin = origin

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        return self._origin.metadata

    @property
    def peer(self) -> str:
        return self._origin.peer

    @property
    def common_name(self) -> str:
        return self._origin.common_name

    @property
    def is_inner(self) -> bool:
        return self._origin.is_inner


@final
class LocalCall(RpcFromOrigin, Call):
    """A unary call whose caller awaits `answer`."""

    def __init__(self, request: bytes, origin: Origin) -> None:
        super().__init__(origin)
        self.request = request
        self._deadline = Deadline(origin)
        self.answer: asyncio.Future[bytes | KvError] = asyncio.get_running_loop().create_future()

    @property
    def time_remaining(self) -> float | None:
        return self._deadline.remaining

    @property
    def cancelled(self) -> bool:
        return self.answer.cancelled()

    def reply(self, response: bytes) -> None:
        if not self.answer.done():
            self.answer.set_result(response)

    def fail(self, error: KvError) -> None:
        # Pass the error as a result, because asyncio logs exceptions that are never retrieved.
        if not self.answer.done():
            self.answer.set_result(error)


@final
class LocalContext:
    """The subset of grpc.aio's ServicerContext that our servicers use."""

    def __init__(self, origin: Origin) -> None:
        self._origin = origin
        self._deadline = Deadline(origin)
        self.is_inner = origin.is_inner

    def invocation_metadata(self) -> tuple[tuple[str, str | bytes], ...]:
        return tuple(self._origin.metadata.items())

    def peer(self) -> str:
        return self._origin.peer

    def auth_context(self) -> Mapping[str, Any]:
        name = self._origin.common_name
        return {"x509_common_name": [name.encode()]} if name else {}

    def time_remaining(self) -> float | None:
        return self._deadline.remaining

    async def abort(self, code: Any, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        number, _name = code.value
        raise KvError(Code(number), details)
