"""kvstore.v1.Keys: TTLs on keys, and increments.

Each write goes to the log as one field of a KeysOp, through the same admission as a write of etcd's KV service.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, final

import structlog

from kvstore.auth.requests import refuse_txn
from kvstore.auth.table import Identity
from kvstore.common.key_ranges import range_bounds
from kvstore.errors import KEY_NOT_PROVIDED, KvError
from kvstore.mvcc import schema
from kvstore.mvcc.encoding import field
from kvstore.mvcc.meter import Meter
from kvstore.mvcc.store import ReadView
from kvstore.pb.keys_pb2 import FindTtlRequest, FindTtlResponse, KeysOp, KeysTxnRequest
from kvstore.rpc.server.base import UNEXPECTED, Call
from kvstore.rpc.server.interface import RpcServer
from kvstore.server.background import Background
from kvstore.server.server import KvServer
from kvstore.services.delete_limit import DeleteLimit, deletes_in
from kvstore.services.kv import LONG_READS_MAX, parsed
from kvstore.services.permissions import check
from kvstore.services.txn_screen import TxnScreen
from kvstore.state.checks import check_op, check_ttl, check_txn
from kvstore.state.command import Op
from kvstore.state.expiry import first_with_ttl, time_to_live
from kvstore.state.quota import op_cost
from kvstore.state.txn import is_read_only, read_txn

log = structlog.get_logger(__name__)

# Tags of KeysOp.request
_PUT: Final = b"\x12"
_TXN: Final = b"\x22"
_INCREMENT: Final = b"\x2a"
_EXPIRE: Final = b"\x32"
_TIME_TO_LIVE: Final = b"\x3a"

Calls = list[tuple[Call, KeysOp]]
LongRead = Callable[[ReadView, Identity, Meter], Awaitable[bytes]]  # returns the response's body; raises KvError


def _parse(tag: bytes, request: bytes) -> KeysOp:
    return KeysOp.FromString(field(tag, request))


def _check_key(request: FindTtlRequest) -> None:
    check(None if request.key else KEY_NOT_PROVIDED)


def _check_single(op: KeysOp) -> None:
    check_op(op, None)
    if op.HasField("request_put") and not op.request_put.keep_ttl:
        check_ttl(op.request_put.ttl_ms)  # so that a misspelt field in JSON does not make a key that stays for ever


@final
class KeysService:
    def __init__(self, server: KvServer, propose: Callable[[Op, list[Call], bytes], None]) -> None:
        """propose: that of the KV service, which answers the calls."""
        self._server = server
        self._propose = propose
        self._delete_limit = DeleteLimit(server)
        self._background = Background()
        self._screen = TxnScreen(server, self._background)
        self._long_reads = asyncio.Semaphore(LONG_READS_MAX)

    def register(self, rpc: RpcServer) -> None:
        rpc.add_calls("/kvstore.v1.Keys/Put", partial(self._single, _PUT))
        rpc.add_calls("/kvstore.v1.Keys/Increment", partial(self._single, _INCREMENT))
        rpc.add_calls("/kvstore.v1.Keys/Expire", partial(self._single, _EXPIRE))
        rpc.add_calls("/kvstore.v1.Keys/TimeToLive", self._time_to_live)
        rpc.add_calls("/kvstore.v1.Keys/FindTtl", self._find_ttl)
        rpc.add_calls("/kvstore.v1.Keys/Txn", self._txn)

    async def stop(self) -> None:
        await self._background.stop()

    # Writes

    def _single(self, tag: bytes, calls: list[Call]) -> None:
        writes = parsed(calls, partial(_parse, tag), _check_single)
        self._write(tag, writes, lambda op: [KeysTxnRequest(success=[op])] if op.request_put.ignore_value else [])

    def _txn(self, calls: list[Call]) -> None:
        costly: set[int] = set()

        def check_and_note(op: KeysOp) -> None:
            if check_txn(op.request_txn, self._server.config.max_txn_ops):
                costly.add(id(op))

        writes: Calls = []
        for call, op in parsed(calls, partial(_parse, _TXN), check_and_note):
            if is_read_only(op.request_txn):
                self._background.start(self._read(call, partial(_read_txn, op.request_txn)))
            else:
                writes.append((call, op))
        writes = self._delete_limit.admit(writes, lambda op: deletes_in(op.request_txn))
        self._write(_TXN, writes, lambda op: [op.request_txn] if id(op) in costly else [])

    def _write(self, tag: bytes, writes: Calls, costly: Callable[[KeysOp], list[KeysTxnRequest]]) -> None:
        def propose(admitted: Calls) -> None:
            calls = [call for call, _ in admitted]
            if self._server.store.feature_level >= schema.LEVEL_WRITES:
                self._propose(Op.KEYS, calls, tag)
            elif calls:
                self._background.start(self._raise_level(tag, calls))

        if self._server.quota.tight:
            writes = self._server.quota.admit(writes, op_cost)
        propose(self._screen.admit(writes, costly, propose))

    async def _raise_level(self, tag: bytes, calls: list[Call]) -> None:
        try:
            await self._server.features.require_level("TTLs and increments", schema.LEVEL_WRITES)
        except KvError as error:
            for call in calls:
                call.fail(error.fresh())
        else:
            self._propose(Op.KEYS, calls, tag)

    # Reads

    def _time_to_live(self, calls: list[Call]) -> None:
        reads = parsed(calls, partial(_parse, _TIME_TO_LIVE), _check_single)
        if reads:
            self._server.when_linearizable(partial(self._answer_times, reads), len(reads))

    def _answer_times(self, reads: Calls, failed: KvError | None) -> None:
        server, store = self._server, self._server.store
        for call, op in reads:
            key = op.request_time_to_live.key
            try:
                check(failed or store.auth.refuse_read(server.auth.identify(call), key))
            except KvError as error:
                call.fail(error)
            else:
                call.reply(server.header(store.current_revision) + time_to_live(store, key))

    def _find_ttl(self, calls: list[Call]) -> None:
        for call, request in parsed(calls, FindTtlRequest.FromString, _check_key):
            self._background.start(self._read(call, partial(_find_ttl, request)))

    async def _read(self, call: Call, read: LongRead) -> None:
        """Answer a linearizable read that may be long."""
        server = self._server
        meter = Meter(server.store.responses)
        try:
            await server.linearizable()
            async with self._long_reads:
                await asyncio.sleep(0)  # or any number of reads that are too short to pause would run in one turn
                with server.store.view() as view:
                    body = await read(view, server.auth.identify(call), meter)
                    response = server.header(view.current_revision) + body
        except KvError as error:
            call.fail(error.fresh())
        except Exception:  # nothing above would answer the caller
            log.exception("could not read TTLs")
            call.fail(UNEXPECTED)
        else:
            meter.release()  # the RPC server counts the response from now on
            call.reply(response)
        finally:
            meter.release()


async def _read_txn(request: KeysTxnRequest, view: ReadView, who: Identity, meter: Meter) -> bytes:
    check(refuse_txn(view.auth, who, request))
    return (await read_txn(view, request, meter)).body


async def _find_ttl(request: FindTtlRequest, view: ReadView, who: Identity, _: Meter) -> bytes:
    check(view.auth.refuse_read(who, request.key, request.range_end))
    key = await first_with_ttl(view, *range_bounds(request.key, request.range_end))
    return FindTtlResponse(key=key).SerializeToString()
