"""A model of the store with TTLs and increments. Unlike the store, it cancels a TTL as soon as its key changes."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from kvstore.errors import Code, KvError
from kvstore.pb import keys_pb2, kv_pb2
from kvstore.pb import rpc_pb2 as pb
from tests.kvstore.store.state.model import Model, within

MILLISECOND = 1_000_000


class TtlModel(Model):
    def __init__(self) -> None:
        super().__init__()
        self.now = 0
        self.deadlines: dict[bytes, int] = {}
        # The deadlines that the leader's expiry requests will process, including cancelled TTLs
        self.queued: dict[bytes, int] = {}
        self.replaced = 0  # how many writes found their key expired
        self._written: list[bytes] = []  # the keys that the request is about to put

    def has_expired(self, key: bytes) -> bool:
        return key in self.deadlines and self.deadlines[key] <= self.now

    def live(self, key: bytes) -> kv_pb2.KeyValue | None:
        return None if self.has_expired(key) else self.keys.get(key)

    @contextmanager
    def _without_expired(self) -> Iterator[None]:
        stored = self.keys
        if any(map(self.has_expired, self.deadlines)):
            self.keys = {key: kv for key, kv in stored.items() if not self.has_expired(key)}
        try:
            yield
        finally:
            self.keys = stored

    def range(self, request, now=False):
        with self._without_expired():
            return super().range(request, now)

    def holds(self, compare):
        with self._without_expired():
            return super().holds(compare)

    def check_put(self, request):
        with self._without_expired():
            super().check_put(request)
        self._written.append(request.key)

    def apply(self, request):
        try:
            return self._apply(request)
        finally:
            self._written = []

    def _apply(self, request):
        if not isinstance(request, keys_pb2.KeysOp | keys_pb2.KeysExpiry):
            return super().apply(request)
        self.changes = []
        if isinstance(request, keys_pb2.KeysExpiry):
            answer = self._delete_expired(request)
        else:
            txn = keys_pb2.KeysTxnRequest(success=[request])
            path: list[bool] = []
            self.choose(txn, path)
            self.deleted = []
            self._increments = []
            self.check_ops(txn, iter(path))
            for increment, before in self._increments:
                _sum(increment, before)
            (part,) = self.run(txn, iter(path)).responses
            answer = getattr(part, part.WhichOneof("response"))
        self._end_revision()
        answer.header.revision = self.revision
        return answer

    def _end_revision(self) -> None:
        if self.changes:
            self.revision += 1
            self.events[self.revision] = self.changes
            self.changes = []
            self.past[self.revision] = dict(self.keys)

    def _begin_writing(self) -> None:
        written = self._written
        self._written = []
        if written:
            for key in filter(self.has_expired, written):
                self.replaced += 1
                self._remove(key)
            self._end_revision()

    def check_ops(self, request, path):
        if isinstance(request, pb.TxnRequest):
            return super().check_ops(request, path)
        for op in request.success if next(path) else request.failure:
            if op.HasField("request_txn"):
                self.check_ops(op.request_txn, path)
            elif op.HasField("request_increment"):
                key = op.request_increment.key
                before = None if any(first <= key for first in self.deleted) else self.live(key)
                self._written.append(key)
                self._increments.append((op.request_increment, before))
            elif op.WhichOneof("request") in ("request_put", "request_delete_range", "request_range"):
                super().check_ops(
                    pb.TxnRequest(success=[pb.RequestOp.FromString(op.SerializeToString())]), iter([True])
                )
        return None

    def run(self, request, path):
        self._begin_writing()
        if isinstance(request, pb.TxnRequest):
            return super().run(request, path)
        answer = keys_pb2.KeysTxnResponse(succeeded=next(path))
        answer.header.SetInParent()
        for op in request.success if answer.succeeded else request.failure:
            name = op.WhichOneof("request").removeprefix("request_")
            wanted = getattr(op, f"request_{name}")
            if name == "txn":
                part = self.run(wanted, path)
            else:
                part = getattr(self, {"delete_range": "delete"}.get(name, name))(wanted)
                part.header.revision = self.revision + bool(self.changes)
            getattr(answer.responses.add(), f"response_{name}").CopyFrom(part)
        return answer

    def put(self, request):
        self._begin_writing()
        if not getattr(request, "keep_ttl", False):
            self.deadlines.pop(request.key, None)
        if getattr(request, "ttl_ms", 0):
            self._set(request.key, self.now + request.ttl_ms * MILLISECOND)
        return super().put(request)

    def delete(self, request):
        if not request.range_end and self.has_expired(request.key):
            return pb.DeleteRangeResponse(header={"revision": self.revision + bool(self.changes)})
        found = [kv for key, kv in sorted(self.keys.items()) if within(request.key, request.range_end, key)]
        shown = [kv for kv in found if not self.has_expired(kv.key)]
        answer = super().delete(request)
        for kv in found:
            self.deadlines.pop(kv.key, None)
        return pb.DeleteRangeResponse(header=answer.header, deleted=len(shown), prev_kvs=shown * request.prev_kv)

    def revoke(self, request):
        for key in self.keys_of(request.ID) if request.ID in self.leases else ():
            self.deadlines.pop(key, None)
        return super().revoke(request)

    def increment(self, request):
        before = self.live(request.key)
        deadline = self.deadlines.get(request.key)
        number = _sum(request, before)
        put = keys_pb2.KeysPutRequest(key=request.key, value=b"%d" % number, ignore_lease=True)
        put.ttl_ms = request.ttl_ms if before is None else 0
        self.put(put)
        if before is not None and deadline is not None:
            self._set(request.key, deadline)
        return keys_pb2.IncrementResponse(value=number)

    def expire(self, request):
        exists = self.live(request.key) is not None
        if exists and request.persist:
            self.deadlines.pop(request.key, None)
            self.queued.pop(request.key, None)
        elif exists:
            self._set(request.key, self.now + request.ttl_ms * MILLISECOND)
        return keys_pb2.ExpireResponse(exists=exists)

    def time_to_live(self, request):
        exists = self.live(request.key) is not None
        deadline = self.deadlines.get(request.key)
        left = max((deadline - self.now) // MILLISECOND, 1) if exists and deadline else 0
        return keys_pb2.TimeToLiveResponse(exists=exists, ttl_ms=left)

    def _set(self, key: bytes, deadline: int) -> None:
        self.deadlines[key] = self.queued[key] = deadline

    def _remove(self, key: bytes) -> None:
        del self.queued[key]
        if self.deadlines.pop(key, None):
            super().delete(pb.DeleteRangeRequest(key=key))

    def _delete_expired(self, request: keys_pb2.KeysExpiry) -> pb.PutResponse:
        due = sorted((deadline, key) for key, deadline in self.queued.items() if deadline <= self.now)[: request.limit]
        for _, key in due:
            self._remove(key)
        for key in request.cancelled[: request.limit - len(due)]:
            if key not in self.deadlines:
                self.queued.pop(key, None)
        return pb.PutResponse()


def _sum(request: keys_pb2.IncrementRequest, kv: kv_pb2.KeyValue | None) -> int:
    def refusal(kind: str, problem: str) -> KvError:
        return KvError(Code.FAILED_PRECONDITION, f"kvstore: {kind}: the value of {str(request.key)[1:]} {problem}")

    text = b"0" if kv is None else kv.value
    if not re.fullmatch(rb"-?\d+", text) or b"%d" % int(text) != text or not -(2**63) <= int(text) < 2**63:
        raise refusal("not a number", "is not a decimal integer of 64 bits")
    number = int(text) + (request.by if request.HasField("by") else 1)
    if request.HasField("maximum") and number > request.maximum:
        raise refusal("increment out of bounds", f"would be above the maximum of {request.maximum}")
    if request.HasField("minimum") and number < request.minimum:
        raise refusal("increment out of bounds", f"would be below the minimum of {request.minimum}")
    if not -(2**63) <= number < 2**63:
        raise refusal("increment out of bounds", "would overflow 64 bits")
    return number
