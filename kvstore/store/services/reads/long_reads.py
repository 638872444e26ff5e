"""Serves the reads that may take long, such as a range of a million keys.

Each read gets a task, which reads a fixed view of the store in slices, so that the event loop stays responsive. If
other responses leave no memory for its own, the read waits and starts again.
"""

import asyncio
from typing import Final, final

from kvstore.common.histogram import Histogram
from kvstore.common.memory_budget import STALE_SECONDS
from kvstore.errors import RESPONSE_MEMORY_FULL, KvError
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.waiting.room import WaitingRoom
from kvstore.store.access import Auth
from kvstore.store.access.waiting_room import long_read_turn
from kvstore.store.background import Background
from kvstore.store.replica import Replica
from kvstore.store.services.calls import fail_on_error
from kvstore.store.services.reads.read_requests import Query, Read, check_read, record_latency
from kvstore.store.state.mvcc.reads.meter import Meter
from kvstore.store.state.mvcc.reads.range import range_, response_parts
from kvstore.store.state.txn.txn import read_txn

# How long a read waits for memory. This is long enough for stalled clients to be dropped and their memory freed.
MEMORY_WAIT_SECONDS: Final = 2 * STALE_SECONDS
MEMORY_POLL_SECONDS: Final = 0.1


@final
class LongReads:
    def __init__(self, replica: Replica, auth: Auth, waiting_room: WaitingRoom, background: Background) -> None:
        self._replica = replica
        self._auth = auth
        self._waiting_room = waiting_room
        self._background = background
        self._memory_wait_lock = asyncio.Lock()

    def start(self, call: Call, request: Read, arrived: float) -> None:
        """Serve the read in the background. Its latency is measured from the time `arrived`."""
        query = RangeRequest(key=request) if isinstance(request, bytes) else request
        self._background.start(self._serve(call, query, arrived))

    async def _serve(self, call: Call, request: Query, arrived: float) -> None:
        started = Histogram.now()
        succeeded = False
        with fail_on_error(call, "read failed"):
            if not await self._try_read_from_view(call, request):
                await self._read_when_there_is_room(call, request)
            succeeded = True
        record_latency(request, arrived, started, succeeded)

    async def _read_when_there_is_room(self, call: Call, request: Query) -> None:
        """Retry a read until there is memory for its response. Raises KvError.

        Reads retry one at a time, so that they do not compete with each other for memory.
        """
        clock = asyncio.get_running_loop().time
        deadline = clock() + MEMORY_WAIT_SECONDS
        async with self._memory_wait_lock:
            while clock() < deadline:
                if await self._try_read_from_view(call, request):
                    return
                await asyncio.sleep(MEMORY_POLL_SECONDS)
        raise RESPONSE_MEMORY_FULL.fresh()

    async def _try_read_from_view(self, call: Call, request: Query) -> bool:
        """Serve the read from a view. Returns False if other responses leave no memory for it. Raises KvError."""
        method = "/etcdserverpb.KV/Range" if isinstance(request, RangeRequest) else "/etcdserverpb.KV/Txn"
        async with long_read_turn(self._waiting_room, method, call):
            await asyncio.sleep(0)  # yield, so that many short reads cannot all run in one turn of the loop
            meter = Meter(self._replica.store.responses, is_cancelled=lambda: call.cancelled)
            try:
                # Nobody will read the response of a cancelled call.
                parts = [b""] if call.cancelled else await self._build_response(call, request, meter)
            except KvError as error:
                if error != RESPONSE_MEMORY_FULL:
                    raise
                return False
            finally:
                meter.release()
            if len(parts) == 1:
                call.reply(parts[0])
            else:
                call.reply_in_parts(parts)
            return True

    async def _build_response(self, call: Call, request: Query, meter: Meter) -> list[bytes]:
        """Return the response in parts."""
        with self._replica.store.view() as view:
            if view.auth.enabled or self._auth.is_on:
                check_read(view.auth, self._auth.identify(call), request)
            if isinstance(request, RangeRequest):
                ranged = await range_(view, request, meter)
                return await response_parts(self._replica.header(view.current_revision), ranged, view.budget())
            result = await read_txn(view, request, meter)
            return [self._replica.header(result.revision) + result.body]
