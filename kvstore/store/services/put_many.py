"""Keys.PutMany: several puts of one client in one call.

Each put becomes an ordinary call of KV.Put with the metadata of the outer call, and passes through that method's
admission checks and handler. So it is checked, counted, logged and deduplicated as if it had been sent alone.
"""

from collections.abc import Mapping
from typing import Final, final

from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.common.transactions import PUTS_MAX
from kvstore.errors import AUTH_OLD_REVISION, Code, KvError
from kvstore.pb.keys_pb2 import PutFailure, PutManyRequest, PutManyResponse
from kvstore.pb.rpc_pb2 import PutResponse
from kvstore.rpc.server.base import Call
from kvstore.rpc.server.interface import RpcServer
from kvstore.rpc.server.local import LocalUnaryMethod
from kvstore.rpc.server.waiting.window import Place
from kvstore.store.replica import Replica
from kvstore.store.services.calls import parsed
from kvstore.store.state.mvcc.encoding import field

# The protobuf tags of the fields of PutRequest.
_KEY_TAG: Final = b"\x0a"
_VALUE_TAG: Final = b"\x12"

BAD_LISTS: Final = KvError(
    Code.INVALID_ARGUMENT, f"kvstore: keys, values and idempotency_keys must have the same length, of 1 to {PUTS_MAX}"
)
# The rate limiter delays its refusals, and each delayed refusal would hold back the other responses of its batch.
HAS_RATE_LIMITS: Final = KvError(Code.UNIMPLEMENTED, "kvstore: this member has rate limits; send each put alone")


@final
class PutManyService:
    def __init__(self, replica: Replica, rpc: RpcServer) -> None:
        self._replica = replica
        self._rpc = rpc

    def register(self) -> None:
        self._rpc.add_calls("/kvstore.v1.Keys/PutMany", self._put_many)

    def _check(self, request: PutManyRequest) -> None:
        if self._rpc.limiter is not None:
            raise HAS_RATE_LIMITS.fresh()
        count = len(request.keys)
        have_same_length = count == len(request.values) == len(request.idempotency_keys)
        if not have_same_length or not 0 < count <= PUTS_MAX:
            raise BAD_LISTS.fresh()

    def _put_many(self, calls: list[Call]) -> None:
        method = self._rpc.local.calls("/etcdserverpb.KV/Put")
        puts: list[Call] = []
        for call, request in parsed(calls, PutManyRequest.FromString, self._check):
            # Slicing copies a repeated field into a list, which is faster to read.
            keys = request.keys[:]
            values = request.values[:]
            idempotency_keys = request.idempotency_keys[:]
            batch = _Batch(self._replica, call, len(keys), method)
            for position, key in enumerate(keys):
                put = field(_KEY_TAG, key)
                # Omit an empty value, as protobuf does. A retry through KV.Put must have the same bytes.
                if values[position]:
                    put += field(_VALUE_TAG, values[position])
                puts.append(_Put(batch, position, put, idempotency_keys[position]))
        if puts:
            method.deliver(puts)


@final
class _Batch:
    """Collects the outcomes of one call's puts, and responds when it has all of them."""

    def __init__(self, replica: Replica, call: Call, count: int, method: LocalUnaryMethod) -> None:
        self.call = call
        self.gate = method.gate
        self._replica = replica
        self._counts = method.counts  # the metrics of KV.Put
        self._revisions = [0] * count
        self._failures: list[PutFailure] = []
        self._pending_puts = count
        self._overtaken_puts = 0  # those that a change of users or roles has made fail

    def end(self, position: int, revision: int, error: KvError | None) -> None:
        self._revisions[position] = revision
        if error is not None:
            self._failures.append(PutFailure(position=position, code=error.code, error=error.message))
            self._counts.ended(error.code)
            if error == AUTH_OLD_REVISION:
                self._overtaken_puts += 1
        self._pending_puts -= 1
        if self._overtaken_puts == len(self._revisions):
            self.call.fail(AUTH_OLD_REVISION)  # no put was applied, so the member can repeat the whole call
        elif not self._pending_puts:
            self._counts.codes[Code.OK] += len(self._revisions) - len(self._failures)
            response = PutManyResponse(revisions=self._revisions, failures=self._failures)
            # Results are delivered before their commit, so the store may not have reached these revisions yet.
            newest = max(self._replica.store.current_revision, *self._revisions)
            self.call.reply(self._replica.header(newest) + response.SerializeToString())


@final
class _Put:
    """One put of a batch. Implements `Call`."""

    def __init__(self, batch: _Batch, position: int, request: bytes, idempotency_key: str) -> None:
        self.request = request
        self._batch = batch
        self._position = position
        self._idempotency_key = idempotency_key
        self._has_ended = False

    @property
    def metadata(self) -> Mapping[str, str | bytes]:
        return {**self._batch.call.metadata, IDEMPOTENCY_KEY: self._idempotency_key}

    def text(self, name: str) -> str:
        return self._idempotency_key if name == IDEMPOTENCY_KEY else self._batch.call.text(name)

    @property
    def peer(self) -> str:
        return self._batch.call.peer

    @property
    def common_name(self) -> str:
        return self._batch.call.common_name

    @property
    def is_inner(self) -> bool:
        return self._batch.call.is_inner

    def slow_down(self) -> None:
        self._batch.call.slow_down()

    def hang_up(self) -> None:
        self._batch.call.hang_up()

    @property
    def time_remaining(self) -> float | None:
        return self._batch.call.time_remaining

    @property
    def cancelled(self) -> bool:
        return self._batch.call.cancelled

    def holding(self, place: Place) -> Call:
        raise AssertionError("the call of the whole batch holds the place")

    def leave_place(self) -> None:
        return

    def reply(self, response: bytes) -> None:
        self._end(PutResponse.FromString(response).header.revision, error=None)

    def reply_in_parts(self, parts: list[bytes]) -> None:
        self.reply(b"".join(parts))

    def fail(self, error: KvError) -> None:
        self._batch.gate.note_failure(self, self.request, error)
        self._end(revision=0, error=error)

    def _end(self, revision: int, error: KvError | None) -> None:
        if not self._has_ended:
            self._has_ended = True
            self._batch.end(self._position, revision, error)
