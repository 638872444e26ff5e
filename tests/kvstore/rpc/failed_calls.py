"""Helpers for the tests in which a channel loses its connection."""

import grpc
import grpc.aio
import pytest

from tests.support.channels import channel_options

FAST = channel_options(reconnect_backoff_ms_min=5, reconnect_backoff_ms_max=20)


async def failure(call: object) -> grpc.aio.AioRpcError:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call  # type: ignore[misc]
    return caught.value
