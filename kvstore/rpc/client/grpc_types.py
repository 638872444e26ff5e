"""The status codes, metadata and errors of grpc.aio, which native channels hand to their callers.

grpc is slow to import, and a successful unary call needs none of these. Import this module only inside functions.
"""

from typing import Any, Final

import grpc
from grpc.aio import AioRpcError, Metadata, UsageError

from kvstore.rpc.wire.metadata import Headers, decode

__all__ = ["EOF", "STATUS", "AioRpcError", "UsageError", "metadata_of"]

EOF: Final[Any] = grpc.aio.EOF  # type: ignore[attr-defined]  # missing in the stubs
STATUS: Final[dict[int, grpc.StatusCode]] = {status.value[0]: status for status in grpc.StatusCode}


def metadata_of(headers: Headers | None) -> Metadata:
    return Metadata(*decode(headers or ()))
