"""Serves a list of reads from the current state, in one turn of the event loop as far as that is quick.

A `Read` is a RangeRequest, a read-only txn, or `bytes`. Bytes are the key of a *plain get*, which has no options.

Three kinds of reads are left to background tasks:

- A read that is long, or whose response finds no memory, goes to LongReads.
- Once the responses exceed TURN_BYTES_MAX, the remaining reads are served later, one in each turn of the loop.
- A read whose row is not cached is served once a thread has loaded that row from the disk.

`arrived` is the time at which the reads came in, from which their latency is measured.
"""

import asyncio
from typing import Final, final

import structlog

from kvstore.common.histogram import RANGES, REQUESTS, Histogram
from kvstore.common.memory_budget import SMALL_BYTES
from kvstore.errors import KvError
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.rpc.server.base import UNEXPECTED, Call
from kvstore.rpc.server.waiting.room import WaitingRoom
from kvstore.store.access import Auth
from kvstore.store.background import Background
from kvstore.store.replica import Replica
from kvstore.store.services.calls import fail_on_error
from kvstore.store.services.reads.long_reads import LongReads
from kvstore.store.services.reads.read_requests import Read, Reads, check_read, record_latency, single_key
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import point_response, range_response
from kvstore.store.state.mvcc.reads.range import range_small
from kvstore.store.state.mvcc.store import READ_AHEAD

log = structlog.get_logger(__name__)

FIRST_READS: Final = 10  # size of the first fetch for a list of reads; small, so that the first responses go out early
# Once the large responses to one list of reads exceed this size, the remaining reads wait for a later loop iteration.
TURN_BYTES_MAX: Final = 4 << 20


@final
class _Turn:
    """The work on one list of reads in one turn of the event loop."""

    def __init__(self, header: bytes, arrived: float) -> None:
        self.header = header  # shared by all responses
        self.arrived = arrived
        self.started = Histogram.now()
        self.answered = 0  # the number of successful reads, whose latency is recorded in one step
        self.large_bytes = 0  # the total size of the large responses
        self.postponed: Reads = []


@final
class SmallReads:
    def __init__(self, replica: Replica, auth: Auth, waiting_room: WaitingRoom, background: Background) -> None:
        self._replica = replica
        self._auth = auth
        self._background = background
        self._long_reads = LongReads(replica, auth, waiting_room, background)
        self._pacing_lock = asyncio.Lock()  # lets one postponed read run per turn, however many lists have some

    def serve(self, reads: Reads, arrived: float, *, assume_cached: bool = False) -> None:
        """Serve the reads, a chunk at a time.

        assume_cached: skip the check for a cold cache. Reads that come back here after that check must set it.
        """
        store = self._replica.store
        turn = _Turn(self._replica.header(store.current_revision), arrived)
        start = 0
        chunk_size = FIRST_READS
        while start < len(reads):
            if not assume_cached and store.engine.cold.is_active():
                self._serve_with_cold_cache(reads[start:], arrived)
                break
            self._serve_chunk(reads[start : start + chunk_size], turn)
            start += chunk_size
            chunk_size = READ_AHEAD

        if turn.postponed:
            self._background.start(self._serve_one_per_turn(turn.postponed, arrived))
        if turn.answered:
            now = Histogram.now()
            succeeded = True
            seconds_per_read = (now - turn.started) / len(reads)
            RANGES[succeeded].observe(seconds_per_read, turn.answered)  # the time in the store
            REQUESTS["RANGE", succeeded].observe(now - arrived, turn.answered)  # the whole latency

    def _serve_chunk(self, reads: Reads, turn: _Turn) -> None:
        """Serve some reads. The keys of their plain gets are fetched together, which is faster."""
        store = self._replica.store
        has_auth = self._auth.is_on
        plain_gets = [read for _, read in reads if isinstance(read, bytes)]
        prefetched = store.read_unexpired(plain_gets)
        for call, request in reads:
            if call.cancelled:
                call.leave_place()
                continue
            try:
                if has_auth:
                    check_read(store.auth, self._auth.identify(call), request)
                if isinstance(request, bytes) and request in prefetched:
                    call.reply(point_response(turn.header, prefetched[request]))
                    turn.answered += 1
                elif turn.large_bytes > TURN_BYTES_MAX:
                    turn.postponed.append((call, request))
                elif self._try_reply(call, request, turn):
                    turn.answered += 1
                else:
                    self._long_reads.start(call, request, turn.arrived)
            except KvError as error:
                call.fail(error)
                record_latency(request, turn.arrived, turn.started, succeeded=False)

    def _try_reply(self, call: Call, request: Read, turn: _Turn) -> bool:
        """Serve one read. Returns False if it may be long, or if there is no memory for its response yet."""
        store = self._replica.store
        if isinstance(request, bytes):  # a plain get that was not prefetched
            response = point_response(turn.header, store.get_unexpired(request))
        elif isinstance(request, RangeRequest):
            result = range_small(store, request)
            if result is None:  # the range is too large for one step
                return False
            response = range_response(turn.header, result.kvs, result.count, result.more)
        else:  # a txn
            return False

        if len(response) > SMALL_BYTES:
            turn.large_bytes += len(response)
            if not store.responses.has_room(len(response)):
                return False
        call.reply(response)
        return True

    async def _serve_one_per_turn(self, reads: Reads, arrived: float) -> None:
        """Serve one read per turn of the loop, since thousands of large values would block the loop for seconds."""
        for call, request in reads:
            async with self._pacing_lock:
                with fail_on_error(call, "read failed"):
                    self.serve([(call, request)], arrived, assume_cached=True)
                await asyncio.sleep(0)

    # While the cache is cold, so that reading a row may block on the disk

    def _serve_with_cold_cache(self, reads: Reads, arrived: float) -> None:
        """Serve the reads whose rows are in memory, and start tasks for the other reads."""
        store = self._replica.store
        at_once: Reads = []
        waiting: Reads = []
        rows: list[bytes] = []
        for call, request in reads:
            key = single_key(request)
            if key is None:  # a range, a past revision or a txn
                self._long_reads.start(call, request, arrived)
            elif store.engine.cold.is_in_memory(schema.LATEST + key) or self._will_be_refused(call, request):
                at_once.append((call, request))
            else:
                waiting.append((call, request))
                rows.append(schema.LATEST + key)
        if waiting:
            self._background.start(self._load_rows_and_serve(waiting, rows, arrived))
        self.serve(at_once, arrived, assume_cached=True)

    def _will_be_refused(self, call: Call, request: Read) -> bool:
        """Whether the caller lacks the permission for this read.

        This is checked before any wait for the disk, because a delayed refusal would reveal that the key exists.
        """
        try:
            if self._replica.store.auth.enabled:
                check_read(self._replica.store.auth, self._auth.identify(call), request)
        except KvError:
            return True
        return False

    async def _load_rows_and_serve(self, reads: Reads, rows: list[bytes], arrived: float) -> None:
        try:
            await self._replica.store.engine.cold.warm(rows)
            self.serve(reads, arrived, assume_cached=True)
        except Exception:  # in a background task, nothing else would fail the calls
            log.exception("read failed")
            for call, _ in reads:
                call.fail(UNEXPECTED)
