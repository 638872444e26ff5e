"""Diagnoses why no member responded, so that the error message can name the cause."""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvstore.rpc import ChannelTls

# In gRPC's error details, this precedes the reason why the last connection attempt failed.
_REASON: Final = "last error: UNKNOWN: "


async def diagnose(urls: Sequence[str], tls: "ChannelTls | None", timeout: float) -> str:
    """Describe what is wrong with these endpoints, or return "" if nothing is."""
    return "; ".join(filter(None, await asyncio.gather(*[_problem(url, tls, timeout) for url in urls])))


async def _problem(url: str, tls: "ChannelTls | None", timeout: float) -> str:
    """Probe one endpoint with a status request, which a member serves even without a leader."""
    from kvstore.pb.rpc_pb2 import StatusRequest
    from kvstore.pb.rpc_pb2_grpc import MaintenanceStub
    from kvstore.rpc import ChannelOptions, make_channel

    channel = make_channel(url, ChannelOptions(tls=tls))
    try:
        async with asyncio.timeout(timeout):
            status = await MaintenanceStub(channel).Status(StatusRequest())
        return "" if status.leader else f"{url} has no leader"
    except TimeoutError:
        return f"{url} does not respond"
    except Exception as error:  # a gRPC error; kvctl does not import grpc
        details: str = getattr(error, "details", str)()
        return details.partition(_REASON)[2]  # empty if the member did respond
    finally:
        await channel.close(None)
