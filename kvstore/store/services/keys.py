"""kvstore.v1.Keys: TTLs on keys, increments, the sizes of folders, and the list of topics.

Each write goes to the log as one field of a KeysOp. It passes the same checks as a write of etcd's KV service.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, final

from kvstore.auth.requests import refuse_txn
from kvstore.auth.table import Identity
from kvstore.common.key_ranges import range_bounds
from kvstore.common.queues.topics import topic_prefix
from kvstore.common.reserved import TOPIC_KEYS
from kvstore.errors import KEY_NOT_PROVIDED, Code, KvError
from kvstore.pb.keys_pb2 import (
    FindTtlRequest,
    FindTtlResponse,
    KeysPutRequest,
    KeysTxnRequest,
    SizesRequest,
    TimeToLiveRequest,
    TopicsRequest,
    TopicsResponse,
)
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.interface import RpcServer
from kvstore.rpc.server.waiting.room import WaitingRoom
from kvstore.store.access import Auth
from kvstore.store.access.waiting_room import long_read_turn
from kvstore.store.background import Background
from kvstore.store.replica import Replica
from kvstore.store.services.calls import fail_on_error, parsed
from kvstore.store.services.permissions import check
from kvstore.store.services.writes import Writes
from kvstore.store.state.checks import check_put, check_ttl
from kvstore.store.state.command import Op
from kvstore.store.state.expiry import first_with_ttl, time_to_live
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.reads.meter import Meter
from kvstore.store.state.mvcc.reads.sizes import DEPTH_MAX, sizes_page
from kvstore.store.state.mvcc.store import ReadView
from kvstore.store.state.txn.txn import read_txn

TOPICS_MAX: Final = 1000  # names in one response

# The protobuf tags of the fields in KeysOp.request.
_PUT: Final = b"\x12"
_TXN: Final = b"\x22"
_INCREMENT: Final = b"\x2a"
_EXPIRE: Final = b"\x32"

LongRead = Callable[[ReadView, Identity, Meter], Awaitable[bytes]]  # returns the response's body; raises KvError


def _check_key(request: FindTtlRequest | SizesRequest | TimeToLiveRequest) -> None:
    if not request.key:
        raise KEY_NOT_PROVIDED.fresh()


def _check_sizes(request: SizesRequest) -> None:
    _check_key(request)
    if request.depth > DEPTH_MAX:
        raise KvError(Code.INVALID_ARGUMENT, f"etcdserver: the depth of folders must be at most {DEPTH_MAX}")


def _check_put(request: KeysPutRequest) -> None:
    check_put(request)
    if not request.keep_ttl:
        check_ttl(request.ttl_ms)  # a TTL is required, so that a misspelt JSON field cannot create a permanent key


@final
class KeysService:
    def __init__(
        self, replica: Replica, auth: Auth, waiting_room: WaitingRoom, writes: Writes, background: Background
    ) -> None:
        self._replica = replica
        self._auth = auth
        self._waiting_room = waiting_room
        self._writes = writes
        self._background = background

    def register(self, rpc: RpcServer) -> None:
        rpc.add_calls("/kvstore.v1.Keys/Put", self._put)
        rpc.add_calls("/kvstore.v1.Keys/Increment", partial(self._write, _INCREMENT))
        rpc.add_calls("/kvstore.v1.Keys/Expire", partial(self._write, _EXPIRE))
        rpc.add_calls("/kvstore.v1.Keys/TimeToLive", self._time_to_live)
        rpc.add_calls("/kvstore.v1.Keys/FindTtl", self._find_ttl)
        rpc.add_calls("/kvstore.v1.Keys/Sizes", self._sizes)
        rpc.add_calls("/kvstore.v1.Keys/Topics", self._topics)
        rpc.add_calls("/kvstore.v1.Keys/Txn", partial(self._write, _TXN))

    # Writes

    def _put(self, calls: list[Call]) -> None:
        valid = parsed(calls, KeysPutRequest.FromString, _check_put)
        self._write(_PUT, [call for call, _ in valid])

    def _write(self, field_tag: bytes, calls: list[Call]) -> None:
        """Propose the calls, each wrapped in the KeysOp field with this tag. Read-only txns are served here."""
        read_only_txns = self._writes.check_and_propose(Op.KEYS, calls, field_tag)
        for call, txn in read_only_txns:
            self._background.start(self._read("Txn", call, partial(_read_txn, txn)))

    # Reads

    def _time_to_live(self, calls: list[Call]) -> None:
        reads = parsed(calls, TimeToLiveRequest.FromString, _check_key)
        if reads:
            self._replica.when_linearizable(partial(self._respond_with_ttls, reads), len(reads))

    def _respond_with_ttls(self, reads: list[tuple[Call, TimeToLiveRequest]], barrier_error: KvError | None) -> None:
        """Respond once this member is up to date. `barrier_error` is set if the wait for that has failed."""
        replica = self._replica
        store = self._replica.store
        for call, request in reads:
            key = request.key
            try:
                check(barrier_error)
                check(store.auth.refuse_read(self._auth.identify(call), key))
            except KvError as error:
                call.fail(error)
            else:
                call.reply(replica.header(store.current_revision) + time_to_live(store, key))

    def _find_ttl(self, calls: list[Call]) -> None:
        for call, request in parsed(calls, FindTtlRequest.FromString, _check_key):
            self._background.start(self._read("FindTtl", call, partial(_read_first_with_ttl, request)))

    def _sizes(self, calls: list[Call]) -> None:
        for call, request in parsed(calls, SizesRequest.FromString, _check_sizes):
            self._background.start(self._read("Sizes", call, partial(_read_sizes, request)))

    def _topics(self, calls: list[Call]) -> None:
        for call, request in parsed(calls, TopicsRequest.FromString):
            self._background.start(self._read("Topics", call, partial(_list_topics, request)))

    async def _read(self, name: str, call: Call, read: LongRead) -> None:
        """Serve a linearizable read that may take long."""
        replica = self._replica
        with fail_on_error(call, "could not read keys"):
            await replica.linearizable()
            async with long_read_turn(self._waiting_room, f"/kvstore.v1.Keys/{name}", call):
                await asyncio.sleep(0)  # yield, so that many short reads cannot all run in one turn of the loop
                with replica.store.view() as view, Meter(replica.store.responses) as meter:
                    body = await read(view, self._auth.identify(call), meter)
                    response = replica.header(view.current_revision) + body
            call.reply(response)  # from here on, the RPC server accounts for the response's memory


async def _read_txn(request: KeysTxnRequest, view: ReadView, who: Identity, meter: Meter) -> bytes:
    check(refuse_txn(view.auth, who, request))
    result = await read_txn(view, request, meter)
    return result.body


async def _read_first_with_ttl(request: FindTtlRequest, view: ReadView, who: Identity, _: Meter) -> bytes:
    check(view.auth.refuse_read(who, request.key, request.range_end))
    key = await first_with_ttl(view, *range_bounds(request.key, request.range_end))
    return FindTtlResponse(key=key).SerializeToString()


async def _read_sizes(request: SizesRequest, view: ReadView, who: Identity, meter: Meter) -> bytes:
    check(view.auth.refuse_read(who, request.key, request.range_end))
    return (await sizes_page(view, request, meter)).SerializeToString()


async def _list_topics(request: TopicsRequest, view: ReadView, who: Identity, meter: Meter) -> bytes:
    """List the topics that the user may read. A message's key begins with TOPIC_KEYS, its topic's name and a slash."""
    budget = view.budget()
    names = list[bytes]()
    check(view.auth.refuse_stale(who))  # the user must exist, and be identified under the current permissions
    cursor = _after_topic(request.after) if request.after else TOPIC_KEYS

    for low, high in view.auth.readable(who.user, cursor, schema.after(TOPIC_KEYS)):
        while len(names) <= TOPICS_MAX:  # one name beyond the page shows that there are more
            key = _first_key(view, max(cursor, low), high)
            if key is None:
                break
            meter.examine(1, len(key))

            name, cursor = _topic_and_next_cursor(view, key)
            if name is not None:
                names.append(name)
            await budget.pause_if_spent()
    return TopicsResponse(names=names[:TOPICS_MAX], more=len(names) > TOPICS_MAX).SerializeToString()


def _topic_and_next_cursor(view: ReadView, key: bytes) -> tuple[bytes | None, bytes]:
    """Return the topic that this key proves to exist, if any, and the key at which the search continues."""
    name = _topic_of(key)
    is_expired = view.get_unexpired(key) is None
    if name is None or is_expired:
        next_key = key + b"\0"
        return None, next_key
    if not name or not topic_prefix(key):  # a topic's name cannot be empty or contain a colon
        return None, _after_topic(name)
    return name, _after_topic(name)


def _first_key(view: ReadView, low: bytes, high: bytes | None) -> bytes | None:
    """Return the first key in [low, high), even if it has expired. A `high` of None means no upper bound."""
    rows = view.scan(*schema.latest_rows(low, high)).keys(1)
    return rows[0].removeprefix(schema.LATEST) if rows else None


def _topic_of(key: bytes) -> bytes | None:
    """Return b"orders" for the key kvstore/topics/orders/17, or None if no slash follows the name."""
    name, slash, _ = key.removeprefix(TOPIC_KEYS).partition(b"/")
    return name if slash else None


def _after_topic(name: bytes) -> bytes:
    """Return the lowest key after all keys of a topic."""
    return schema.after(TOPIC_KEYS + name + b"/")
