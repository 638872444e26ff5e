"""etcdserverpb.KV/RangeStream: a range of any size, in parts."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any, Final, final

from kvstore.common.reserved import SKIP_EXPIRED
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.rpc.server.generated import ContextCaller, one_stream
from kvstore.rpc.server.interface import RpcServer
from kvstore.rpc.server.waiting.room import WaitingRoom
from kvstore.store.access import Auth
from kvstore.store.replica import Replica
from kvstore.store.services.permissions import check, identify, may_read_range, while_allowed
from kvstore.store.state.checks import check_range
from kvstore.store.state.mvcc.encoding import field, range_response
from kvstore.store.state.mvcc.reads.range_stream import check_range_stream, range_stream

# Maximum number of chunks read concurrently. The memory budget does not count a chunk while it is being read.
READS_MAX: Final = 8
_RANGE_RESPONSE_TAG: Final = b"\x0a"  # the protobuf tag of RangeStreamResponse.range_response


@final
class RangeStreamService:
    def __init__(self, replica: Replica, auth: Auth, waiting_room: WaitingRoom) -> None:
        self._replica = replica
        self._auth = auth
        self._lane = waiting_room.lane("/etcdserverpb.KV/RangeStream", calls_max=READS_MAX)

    def register(self, rpc: RpcServer) -> None:
        add_range_stream = one_stream("etcdserverpb.KV", "RangeStream", RangeRequest.FromString)
        rpc.add_servicer(add_range_stream, self)

    @while_allowed(may_read_range)
    async def RangeStream(self, request: RangeRequest, context: Any) -> AsyncIterator[bytes]:
        check_range(request)
        check_range_stream(request)
        if not request.serializable:
            await self._replica.linearizable()
        table = self._auth.table
        check(table.refuse_read(identify(self._auth, context), request.key, request.range_end))

        skips_expired = ContextCaller(context).text(SKIP_EXPIRED) == "true"
        chunks = range_stream(self._replica.store, request, self._replica.config.max_request_bytes, skips_expired)
        async with aclosing(chunks):
            while True:
                async with self._lane.turn(ContextCaller(context), time_remaining=None):
                    await asyncio.sleep(0)  # yield, so that many short reads cannot all run in one turn of the loop
                    chunk = await anext(chunks)
                header = self._replica.header(chunk.revision) if chunk.last else b""
                response = field(_RANGE_RESPONSE_TAG, range_response(header, chunk.kvs, chunk.count, chunk.more))
                # The response has a copy of the keys. No budget counts the originals, so free them before yielding.
                chunk.kvs.clear()
                yield response
                if chunk.last:
                    return
