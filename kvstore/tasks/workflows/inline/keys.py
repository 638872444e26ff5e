"""The keys of an `InlineRun`: values and TTLs in memory, without revisions or leases."""

from dataclasses import dataclass, field
from math import inf
from typing import Any

from kvstore.client import errors
from kvstore.client.logs import warn
from kvstore.common.key_ranges import contains, range_bounds
from kvstore.common.streams import event_key, event_number, version_key
from kvstore.common.transactions import AnyTxn
from kvstore.pb.keys_pb2 import AppendRequest, IncrementRequest
from kvstore.pb.rpc_pb2 import Compare, DeleteRangeRequest
from kvstore.tasks.inline import holds


def not_simulated(feature: str) -> NotImplementedError:
    """Return the error for a feature without which the run might have an outcome that a real cluster cannot give."""
    return NotImplementedError(f"InlineRun does not simulate {feature}; test this with a real member")


def warn_not_simulated(feature: str) -> None:
    warn(str(not_simulated(feature)))


@dataclass(slots=True)
class InlineKeys:
    values: dict[bytes, bytes]
    expiries_ms: dict[bytes, float] = field(default_factory=dict)  # missing or infinity: the key has no TTL

    def remove_expired(self, now_ms: int) -> None:
        self.values = {key: value for key, value in self.values.items() if self.expiries_ms.get(key, inf) > now_ms}

    def ttl(self, key: bytes, now_ms: int) -> float | None:
        expiry_ms = self.expiries_ms.get(key, inf)
        if key not in self.values or expiry_ms == inf:
            return None
        return (expiry_ms - now_ms) / 1000

    def holds(self, compare: Compare) -> bool:
        if not _is_simulated(compare):
            raise not_simulated("ranges, versions, revisions and leases in conditions")
        return holds(compare, self.values)

    def after(self, txn: AnyTxn, now_ms: int) -> InlineKeys:
        """Return a copy with the transaction's writes, so that nothing changes if one of them raises."""
        expiries_ms = {key: expiry for key, expiry in self.expiries_ms.items() if key in self.values}
        changed = InlineKeys(dict(self.values), expiries_ms)
        for operation in txn.success:
            changed._apply(operation, now_ms)
        return changed

    def _apply(self, operation: Any, now_ms: int) -> None:
        match operation.WhichOneof("request"):
            case "request_put":
                self._put(operation.request_put, now_ms)
            case "request_increment":
                self._increment(operation.request_increment, now_ms)
            case "request_append":
                self._append(operation.request_append)
            case "request_expire":
                self._set_ttl(operation.request_expire, now_ms)
            case "request_delete_range":
                self._delete(operation.request_delete_range)
            case "request_txn":
                raise not_simulated("nested transactions")

    def _set_ttl(self, request: Any, now_ms: int) -> None:
        ttl_ms = getattr(request, "ttl_ms", 0)  # etcd's own put has no TTL
        self.expiries_ms[request.key] = now_ms + ttl_ms if ttl_ms else inf

    def _put(self, put: Any, now_ms: int) -> None:
        if put.lease:
            warn_not_simulated("leases")
        keeps_ttl = getattr(put, "keep_ttl", False) and put.key in self.values
        if not keeps_ttl:
            self._set_ttl(put, now_ms)

        if put.ignore_value:
            self.values.setdefault(put.key, b"")
        else:
            self.values[put.key] = put.value

    def _increment(self, increment: IncrementRequest, now_ms: int) -> None:
        count = int(self.values.get(increment.key, 0)) + increment.by
        is_too_low = increment.HasField("minimum") and count < increment.minimum
        is_too_high = increment.HasField("maximum") and count > increment.maximum
        if is_too_low or is_too_high:
            raise errors.OutOfBounds(f"the value of {increment.key!r} would be out of bounds")

        if increment.key not in self.values:
            self._set_ttl(increment, now_ms)
        self.values[increment.key] = b"%d" % count

    def _append(self, append: AppendRequest) -> None:
        stream = append.stream
        stored = self.values.get(version_key(stream), b"")
        last_event = max((event_number(stream, key) for key in self.values), default=0)
        version = max(last_event, int(stored) if stored.isdigit() else 0)
        if append.HasField("expected") and append.expected != version:
            raise errors.VersionConflict(f"stream {stream.decode(errors='replace')!r}", append.expected, version)

        for number, event in enumerate(append.events, version + 1):
            self.values[event_key(stream, number)] = event
            self.values[version_key(stream)] = b"%d" % number

    def _delete(self, delete: DeleteRangeRequest) -> None:
        start, end = range_bounds(delete.key, delete.range_end)
        self.values = {key: value for key, value in self.values.items() if not contains(start, end, key)}


def _is_simulated(compare: Compare) -> bool:
    if compare.range_end:
        return False
    if compare.mod_revision:
        # A checksum stands in for the revision, so only tests for equality are meaningful.
        return compare.result not in (Compare.GREATER, Compare.LESS)
    # A comparison with 0 asks only whether the key or its lease exists.
    return compare.version == compare.create_revision == compare.lease == 0
