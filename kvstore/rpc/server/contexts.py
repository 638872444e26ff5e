"""Adapt the `context` that a gRPC servicer receives to this package's errors and callers.

    token = ContextCaller(context).text("token")
    await abort(context, PERMISSION_DENIED)

A context may come from grpcio, from the native server or from an in-process call. These share no base class.
"""

from collections.abc import Mapping
from typing import Any, NoReturn, final

import grpc

from kvstore.errors import REASON, Code, KvError, reason_of
from kvstore.rpc.server.base import text_of

STATUS = {Code(status.value[0]): status for status in grpc.StatusCode}  # a StatusCode's value is (number, name)


async def abort(context: Any, error: KvError, *trailers: tuple[str, str]) -> NoReturn:
    """Fail a call with the error's status."""
    await context.abort(STATUS[error.code], error.message, ((REASON, reason_of(error.message)), *trailers))
    raise AssertionError("abort returned")


def code_of(context: Any) -> Code:
    """Return the status that a servicer has set itself."""
    code = context.code() if hasattr(context, "code") else None
    return Code(code.value[0]) if isinstance(code, grpc.StatusCode) else Code.UNKNOWN


@final
class ContextCaller:
    """Adapts a ServicerContext of either RPC implementation to `Caller`."""

    __slots__ = ("_context",)

    def __init__(self, context: Any) -> None:
        self._context = context

    def text(self, name: str) -> str:
        """Return the value of a metadata key, or "" if the call has none."""
        for key, value in self._context.invocation_metadata() or ():
            if key == name:
                return text_of(name, value)
        return ""

    @property
    def common_name(self) -> str:
        return common_name(self._context.auth_context())

    @property
    def peer(self) -> str:
        return str(self._context.peer())

    @property
    def is_inner(self) -> bool:
        return bool(getattr(self._context, "is_inner", False))  # only the context of an in-process call has it

    def slow_down(self) -> None:
        if hasattr(self._context, "slow_down"):  # only the native server supports this
            self._context.slow_down()

    def hang_up(self) -> None:
        if hasattr(self._context, "hang_up"):
            self._context.hang_up()


def common_name(auth_context: Mapping[str, Any]) -> str:
    """Return the common name of the client's verified certificate. If it has several, use the last, as Go does."""
    names = list(auth_context.get("x509_common_name") or ())
    return names[-1].decode("utf-8", "replace") if names else ""
