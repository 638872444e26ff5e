"""etcdserverpb.KV. The RPC server delivers calls in lists, and responses are bytes.

Each request is validated, but goes to the log as the bytes that the client sent. A response is the member's header
followed by a body that apply or the store has already encoded.

    Put, DeleteRange, Txn, Compact -> writes.py proposes the whole list   -> header + body of the result
    Range, Txn of ranges only      -> one read barrier for the whole list -> header + body from the store
        serializable               -> at once, from this member's current state
        with max-staleness         -> at once if this member is recent enough, else after a barrier

A small read is served at once. A read that may be long gets a task, which reads a fixed view in slices. The revision in
the header of a read is that of the state that was read, not the requested one. If rows are not cached, a read
first waits for threads to load them (mvcc/engine/cold_reads.py), and is then served from the latest state.
"""

import asyncio
from functools import partial
from typing import Final

import structlog

from kvstore.auth.requests import refuse_txn
from kvstore.auth.table import AuthTable, Identity
from kvstore.common.histogram import RANGES, REQUESTS, Histogram
from kvstore.common.memory_budget import SMALL_BYTES, STALE_SECONDS
from kvstore.errors import NOT_SUPPORTED_FOR_LEARNER, RESPONSE_MEMORY_FULL, Code, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import point_response, range_response
from kvstore.mvcc.reads.meter import Meter
from kvstore.mvcc.reads.range import range_, range_small, response_parts
from kvstore.mvcc.store import READ_AHEAD, MvccStore
from kvstore.pb.rpc_pb2 import CompactionRequest, RangeRequest, TxnRequest
from kvstore.rpc.server.base import UNEXPECTED, Call
from kvstore.rpc.server.interface import RpcServer
from kvstore.server.background import Background
from kvstore.server.requests.idempotency_tags import idempotency_tag_of
from kvstore.server.server import KvServer
from kvstore.services.calls import fail_on_error, parsed
from kvstore.services.permissions import check, is_only_learner
from kvstore.services.writes import Writes, request_id_of
from kvstore.state.checks import check_range
from kvstore.state.command import Op
from kvstore.state.plain_puts import is_compare_and_set, is_plain_put
from kvstore.state.txn import read_txn

log = structlog.get_logger(__name__)

LONG_READS_MAX: Final = 64  # concurrent long reads; each holds a view and its response in memory
FIRST_READS: Final = 10  # size of the first fetch for a list of reads; small, so that the first responses go out early
# Once the large responses to one list of reads exceed this size, the remaining reads wait for a later loop iteration.
TURN_BYTES_MAX: Final = 4 << 20
# How long a read waits for memory. This is long enough for stalled clients to be dropped and their memory freed.
MEMORY_WAIT_SECONDS: Final = 2 * STALE_SECONDS
MEMORY_POLL_SECONDS: Final = 0.1
COMPACTION_POLL_SECONDS: Final = 0.02

# The metadata key with which a client sets how stale a read may be. Servers that ignore it read linearizably.
MAX_STALENESS: Final = "max-staleness-ms"
MAX_STALENESS_DIGITS: Final = 12
BAD_STALENESS: Final = KvError(
    Code.INVALID_ARGUMENT, f"kvstore: {MAX_STALENESS} must be a whole number of up to {MAX_STALENESS_DIGITS} digits"
)
TOO_STALE: Final = KvError(
    Code.UNAVAILABLE, f"kvstore: this member does not reach the leader, and may lack more than {MAX_STALENESS} allows"
)

Query = RangeRequest | TxnRequest
Read = Query | bytes  # `bytes` is the key of a plain get, the most common read
Reads = list[tuple[Call, Read]]

_KEY_TAG: Final = 0x0A
_KEY_START: Final = 2  # a short key follows its tag and one byte for its length
_SERIALIZABLE: Final = RangeRequest(serializable=True).SerializeToString()


def is_serializable(request: TxnRequest) -> bool:
    """Whether the txn asks to be served without a read barrier. Unlike in etcd, an empty txn needs the barrier."""
    ops = [*request.success, *request.failure]
    return bool(ops) and all(op.request_range.serializable for op in ops)


def refuse_read(table: AuthTable, who: Identity, request: Read) -> KvError | None:
    if isinstance(request, bytes):
        return table.refuse_read(who, request)
    if isinstance(request, RangeRequest):
        return table.refuse_read(who, request.key, request.range_end)
    return refuse_txn(table, who, request)


class KvService:
    def __init__(self, server: KvServer, writes: Writes, background: Background) -> None:
        self._server = server
        self._writes = writes
        self._long_reads = asyncio.Semaphore(LONG_READS_MAX)
        self._pacing_lock = asyncio.Lock()
        self._memory_wait_lock = asyncio.Lock()
        self._background = background

    def register(self, rpc: RpcServer) -> None:
        rpc.add_calls("/etcdserverpb.KV/Range", self.range)
        rpc.add_calls("/etcdserverpb.KV/Put", self.put)
        rpc.add_calls("/etcdserverpb.KV/DeleteRange", self.delete_range)
        rpc.add_calls("/etcdserverpb.KV/Txn", self.txn)
        rpc.add_calls("/etcdserverpb.KV/Compact", self.compact)

    # Writes

    def put(self, calls: list[Call]) -> None:
        # Plain puts need neither parsing nor checks, unless the store is close to its quota.
        if not self._server.quota.tight and all(is_plain_put(call.request) for call in calls):
            self._writes.propose(Op.PUT, calls)
        else:
            self._writes.write(Op.PUT, calls)

    def delete_range(self, calls: list[Call]) -> None:
        self._writes.write(Op.DELETE_RANGE, calls)

    def compact(self, calls: list[Call]) -> None:
        logical: list[Call] = []
        for call, request in parsed(calls, CompactionRequest.FromString):
            if request.physical:
                self._background.start(self._compact_physically(call))
            else:
                logical.append(call)
        self._writes.propose(Op.COMPACTION, logical)

    async def _compact_physically(self, call: Call) -> None:
        """Compact, and respond once this member has deleted the pruned history."""
        try:
            who = self._server.auth.identify(call)
            tag = idempotency_tag_of(call, bytes([Op.COMPACTION]), call.request)
            result = await self._server.propose_one(
                Op.COMPACTION, call.request, who.user, who.revision, request_id=request_id_of(call), tag=tag
            )
            target = self._server.store.first_revision
            while self._server.compactor.done_revision < target and not call.cancelled:  # noqa: ASYNC110
                await asyncio.sleep(COMPACTION_POLL_SECONDS)
        except KvError as error:
            call.fail(error.with_traceback(None))
        else:
            call.reply(self._server.header(result.revision) + result.body)

    def txn(self, calls: list[Call]) -> None:
        may_skip_checks = self._server.config.max_txn_ops > 0 and not self._server.quota.tight
        if may_skip_checks and all(is_compare_and_set(call.request) for call in calls):
            self._writes.propose(Op.TXN, calls)
            return

        local: Reads = []
        linearizable: Reads = []
        # `write` proposes the txns that write, and returns those that only read.
        for call, request in self._writes.write(Op.TXN, calls):
            if is_serializable(request):
                local.append((call, request))
            else:
                linearizable.append((call, request))
        if local or linearizable:
            self._read(local, linearizable)

    # Reads

    def range(self, calls: list[Call]) -> None:
        local: Reads = []
        linearizable: Reads = []
        others: list[Call] = []
        for call in calls:
            raw = call.request
            # Recognise a plain get from its raw bytes. Parsing the request would take longer than reading the key.
            # A short key is encoded as its tag, one byte for its length, and its bytes.
            begins_with_key = len(raw) > _KEY_START and raw[0] == _KEY_TAG
            if not begins_with_key or not 0 < raw[1] < 128:  # a greater length takes several bytes
                others.append(call)
                continue
            key_end = _KEY_START + raw[1]
            if key_end == len(raw):
                linearizable.append((call, raw[_KEY_START:]))
            elif raw[key_end:] == _SERIALIZABLE:
                local.append((call, raw[_KEY_START:key_end]))
            else:
                others.append(call)

        for call, request in parsed(others, RangeRequest.FromString, check_range):
            if request.serializable:
                local.append((call, request))
            else:
                linearizable.append((call, request))
        self._read(local, linearizable)

    def _read(self, local: Reads, linearizable: Reads) -> None:
        """Serve reads. `local` has those that need no read barrier."""
        arrived = Histogram.now()
        waiting = self._apply_staleness_bounds(linearizable, local)
        if waiting:
            self._server.when_linearizable(partial(self._read_after_barrier, waiting, arrived), len(waiting))
        if local:
            self._read_now(local, arrived)

    def _apply_staleness_bounds(self, reads: Reads, local: Reads) -> Reads:
        """Return the reads that must wait for the read barrier.

        The other reads are refused, or are moved to `local` because they accept this member's staleness.
        """
        server = self._server
        waiting = []
        only_learner = is_only_learner(server)
        for read in reads:
            call, _ = read
            max_staleness_ms = call.text(MAX_STALENESS)
            if not max_staleness_ms:
                if only_learner:
                    call.fail(NOT_SUPPORTED_FOR_LEARNER)
                else:
                    waiting.append(read)
                continue

            is_number = max_staleness_ms.isascii() and max_staleness_ms.isdecimal()
            if not is_number or len(max_staleness_ms) > MAX_STALENESS_DIGITS:
                call.fail(BAD_STALENESS)
            elif server.reads.staleness(server.now()) * 1000 <= int(max_staleness_ms):
                local.append(read)
            elif not server.leads and server.peers.connected_since(server.leader_id) is None:
                call.fail(TOO_STALE)  # the barrier needs the leader, so fail at once
            else:
                waiting.append(read)
        return waiting

    def _read_after_barrier(self, reads: Reads, arrived: float, error: KvError | None) -> None:
        if error is None:
            self._read_now(reads, arrived)
            return
        for call, _ in reads:
            call.fail(error)
        ranges = [request for _, request in reads if not isinstance(request, TxnRequest)]
        REQUESTS["RANGE", False].observe(Histogram.now() - arrived, len(ranges))

    def _read_now(self, reads: Reads, arrived: float, may_wait_for_disk: bool = True) -> None:
        """Serve small reads from the current state at once, and leave these to background tasks:

        - reads of rows that are not cached, unless `may_wait_for_disk` is false;
        - long reads, and those for whose responses there is no memory yet;
        - reads that were not prefetched, once this call has produced TURN_BYTES_MAX of large responses.
        """
        store = self._server.store
        header = self._server.header(store.current_revision)
        has_auth = store.auth.enabled
        started = Histogram.now()
        # Count the reads that succeed in this call, so that their latency can be recorded in one step.
        answered = 0
        prefetched: dict[bytes, bytes | None] = {}
        prefetched_until = 0
        large_bytes = 0
        postponed: Reads = []

        for position, (call, request) in enumerate(reads):
            if position == prefetched_until:  # fetch the keys of the next plain gets together, which is faster
                if may_wait_for_disk and store.engine.cold.is_active():
                    self._read_with_cold_cache(reads[position:], arrived)
                    break
                prefetched_until += FIRST_READS if position == 0 else READ_AHEAD
                keys = [key for _, key in reads[position:prefetched_until] if isinstance(key, bytes)]
                prefetched = store.read_unexpired(keys)
            if call.cancelled:
                continue

            try:
                if has_auth:
                    self._check_read(call, request, store.auth)
                if isinstance(request, bytes) and request in prefetched:
                    call.reply(point_response(header, prefetched[request]))
                    answered += 1
                    continue
                if large_bytes > TURN_BYTES_MAX:
                    postponed.append((call, request))
                    continue
                response = _small_response(store, header, request)
            except KvError as error:
                call.fail(error)
                _record_latency(request, arrived, started, succeeded=False)
                continue

            if response is not None and len(response) > SMALL_BYTES:
                large_bytes += len(response)
                response = response if store.responses.has_room(len(response)) else None
            if response is None:  # the read is long, or there is no memory for its response yet
                query = RangeRequest(key=request) if isinstance(request, bytes) else request
                self._background.start(self._read_long(call, query, arrived))
            else:
                call.reply(response)
                answered += 1

        if postponed:
            self._background.start(self._read_one_per_turn(postponed, arrived))
        _record_batch_latency(answered, len(reads), arrived, started)

    def _read_with_cold_cache(self, reads: Reads, arrived: float) -> None:
        """Serve the reads whose rows are in memory, and start tasks for the other reads."""
        store = self._server.store
        at_once: Reads = []
        waiting: Reads = []
        rows: list[bytes] = []
        for call, request in reads:
            key = _single_key(request)
            if not key and not isinstance(request, bytes):  # a range, a past revision or a txn
                self._background.start(self._read_long(call, request, arrived))
            elif store.engine.cold.is_in_memory(schema.LATEST + key) or not self._may_read(call, request):
                at_once.append((call, request))
            else:
                waiting.append((call, request))
                rows.append(schema.LATEST + key)
        if waiting:
            self._background.start(self._load_rows_and_read(waiting, rows, arrived))
        self._read_now(at_once, arrived, may_wait_for_disk=False)

    def _may_read(self, call: Call, request: Read) -> bool:
        """Whether the caller may read the keys.

        This is checked before any wait for the disk, because a delayed refusal would reveal that the key exists.
        """
        try:
            if self._server.store.auth.enabled:
                self._check_read(call, request, self._server.store.auth)
        except KvError:
            return False
        return True

    async def _load_rows_and_read(self, reads: Reads, rows: list[bytes], arrived: float) -> None:
        try:
            await self._server.store.engine.cold.warm(rows)
            self._read_now(reads, arrived, may_wait_for_disk=False)
        except Exception:  # in a background task, nothing else would fail the calls
            log.exception("read failed")
            for call, _ in reads:
                call.fail(UNEXPECTED)

    async def _read_one_per_turn(self, reads: Reads, arrived: float) -> None:
        """Serve one read per turn of the loop, since thousands of large values would block the loop for seconds."""
        for call, request in reads:
            async with self._pacing_lock:
                with fail_on_error(call, "read failed"):
                    self._read_now([(call, request)], arrived, may_wait_for_disk=False)
                await asyncio.sleep(0)

    def _check_read(self, call: Call, request: Read, table: AuthTable) -> None:
        """Raise KvError if the caller may not read these keys. `table` must come from the state that is being read."""
        check(refuse_read(table, self._server.auth.identify(call), request))

    async def _read_long(self, call: Call, request: Query, arrived: float) -> None:
        started = Histogram.now()
        succeeded = False
        with fail_on_error(call, "read failed"):
            if not await self._try_read_from_view(call, request):
                await self._read_when_there_is_room(call, request)
            succeeded = True
        _record_latency(request, arrived, started, succeeded)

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
        async with self._long_reads:
            await asyncio.sleep(0)  # yield, so that many short reads cannot all run in one turn of the loop
            meter = Meter(self._server.store.responses, None, lambda: call.cancelled)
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
        with self._server.store.view() as view:
            if view.auth.enabled:
                self._check_read(call, request, view.auth)
            if isinstance(request, RangeRequest):
                ranged = await range_(view, request, meter)
                return await response_parts(self._server.header(view.current_revision), ranged, view.budget())
            result = await read_txn(view, request, meter)
            return [self._server.header(result.revision) + result.body]


def _single_key(request: Read) -> bytes:
    """Return the key if the request reads only that key's newest value, and otherwise b""."""
    if isinstance(request, bytes):
        return request
    if not isinstance(request, RangeRequest):
        return b""
    if request.range_end or request.revision > 0:
        return b""
    return request.key


def _small_response(store: MvccStore, header: bytes, request: Read) -> bytes | None:
    """Return the response, or None if the read is too large for one step."""
    if isinstance(request, bytes):
        return point_response(header, store.get_unexpired(request))
    if not isinstance(request, RangeRequest):
        return None
    result = range_small(store, request)
    if result is None:
        return None
    return range_response(header, result.kvs, result.count, result.more)


def _record_latency(request: Read, arrived: float, started: float, succeeded: bool) -> None:
    """Record the latency of a read. Between the times `arrived` and `started`, it has waited for the barrier."""
    now = Histogram.now()
    if not isinstance(request, TxnRequest):
        RANGES[succeeded].observe(now - started)
        REQUESTS["RANGE", succeeded].observe(now - arrived)
    else:
        REQUESTS["READONLY_TXN", succeeded].observe(now - started)  # as in etcd, this excludes the wait for the barrier


def _record_batch_latency(answered: int, reads: int, arrived: float, started: float) -> None:
    """Record the latency of the reads in a list that were served immediately. `answered` is their number."""
    if answered:
        now = Histogram.now()
        RANGES[True].observe((now - started) / reads, answered)
        REQUESTS["RANGE", True].observe(now - arrived, answered)
