"""A load balancer that gives each call to the next member, as nginx's `grpc_pass` does.

It has no health checks, and skips a member only if that refuses the connection. While faults last, it holds up some
calls, so that later calls of the same connection overtake them.
"""

from collections.abc import AsyncIterator
from functools import partial
from itertools import cycle
from typing import Any, Final, final

import grpc

from kvstore.rpc import ChannelOptions, ServerOptions, make_channel
from kvstore.rpc.server.acceptor import Acceptor
from kvstore.rpc.server.listener import Server
from raft.testing.loop import Process
from tests.sim.member.world import World

BALANCER: Final = "balancer:2379"
_PATIENT: Final = ChannelOptions(keepalive_time_ms=60_000, connect_timeout_ms=60_000)  # nginx's default timeouts


def start_balancer(world: World) -> None:
    Process(world.loop, "balancer").call_soon(_Balancer, world)


@final
class _Balancer:
    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = world.options.stream("balancer")
        self._channels = [make_channel(member.address, _PATIENT) for member in world.members]
        self._turns = cycle(self._channels)
        server = Server(ServerOptions())
        server.add_generic_rpc_handlers([self])
        world.tcp.listen(BALANCER, partial(Acceptor, server.shared))

    def service(self, details: grpc.HandlerCallDetails) -> Any:
        return grpc.stream_stream_rpc_method_handler(partial(self._forward, details.method))

    async def _next_channel(self, context: Any) -> Any:
        for _ in self._channels:
            channel = next(self._turns)
            state = await channel.try_to_connect()
            if state.name == "READY":
                return channel
        return await context.abort(grpc.StatusCode.UNAVAILABLE, "Received http2 header with status: 502")

    async def _forward(self, path: str, requests: AsyncIterator[bytes], context: Any) -> None:
        if self._world.injected and self._rng.chance(0.2):
            await self._world.wait(self._rng.log_uniform(0.1, 2))
        channel = await self._next_channel(context)
        metadata = [(name, value) for name, value in context.invocation_metadata() if name != "user-agent"]
        call = channel.stream_stream(path)(requests, timeout=context.time_remaining(), metadata=metadata)
        try:
            async for response in call:
                await context.write(response)
        except grpc.aio.AioRpcError as error:
            await context.abort(error.code(), error.details(), tuple(error.trailing_metadata()))
        finally:
            call.cancel()
