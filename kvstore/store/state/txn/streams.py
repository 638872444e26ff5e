"""Numbers the events that a txn appends to streams, and turns them into puts (kvstore/common/streams.py).

    append(s, [a, b]) at version 2   ->   put(s/...03, a), put(s/...04, b), put(kvstore/streams/s, 4)

Like its compares, the versions of a txn's streams are read from the state before the txn. Nothing is written here.
"""

from typing import Final, NamedTuple

from kvstore import errors
from kvstore.common.key_ranges import range_bounds
from kvstore.common.streams import EVENTS_MAX, event_key, event_number, version_key
from kvstore.common.transactions import AnyOp
from kvstore.errors import Code, KvError
from kvstore.pb.keys_pb2 import AppendRequest, KeysOp
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.entry_cost import SEEK_KEYS, EntryCost
from kvstore.store.state.mvcc.reads.meter import Allowance
from kvstore.store.state.mvcc.slices import Budget
from kvstore.store.state.mvcc.store import Reader
from kvstore.store.state.txn.duplicate_keys import written_key
from kvstore.store.state.txn.net_writes import KeyIntervals

TOO_COSTLY: Final = errors.not_applied("appends examine or create more keys than one log entry may")

_CHUNK_MAX: Final = 64
_VERSION_DIGITS_MAX: Final = 20
_SHOWN_BYTES: Final = 100  # how much of a stream's name an error shows


class NumberedAppend(NamedTuple):
    puts: list[KeysOp]
    version: int  # of the stream, after these puts


async def number_appends(reader: Reader, appends: list[AppendRequest], cost: EntryCost) -> list[NumberedAppend]:
    """Return what each of a txn's appends writes. Those to one stream continue each other. Raises KvError."""
    time_slice = reader.budget()
    numbered: list[NumberedAppend] = []
    last_writes: dict[bytes, NumberedAppend] = {}  # by stream
    for request in appends:
        stream = request.stream
        if stream in last_writes:
            version = last_writes[stream].version
        else:
            version = await _version_of(reader, stream, cost.compares, time_slice)
        _check_version(request, version)
        _charge(cost.copies, 0, len(stream) * len(request.events))

        puts = [_put(event_key(stream, number), event) for number, event in enumerate(request.events, version + 1)]
        append = NumberedAppend(puts, version + len(puts))
        numbered.append(append)
        if puts:
            last_writes[stream] = append
        await time_slice.pause_if_spent()

    for stream, append in last_writes.items():  # a txn writes each key only once
        append.puts.append(_put(version_key(stream), b"%d" % append.version))
    return numbered


def with_puts(ops: list[AnyOp], numbered: list[NumberedAppend]) -> list[AnyOp]:
    """Replace each append by its puts. Raises KvError if another operation writes or deletes one of their keys."""
    if len(ops) == 1:
        return list(numbered[0].puts)

    written = {written_key(op) for op in ops}
    deleted = KeyIntervals()
    for op in ops:
        if op.HasField("request_delete_range"):
            low, high = range_bounds(op.request_delete_range.key, op.request_delete_range.range_end)
            deleted.add(low, high)

    appends = iter(numbered)
    replaced: list[AnyOp] = []
    for op in ops:
        if op.WhichOneof("request") != "request_append":
            replaced.append(op)
            continue
        for put in next(appends).puts:
            key = put.request_put.key
            if key in written or key in deleted:
                raise errors.DUPLICATE_KEY.fresh()
            written.add(key)
            replaced.append(put)
    return replaced


def _put(key: bytes, value: bytes) -> KeysOp:
    op = KeysOp()
    op.request_put.key = key
    op.request_put.value = value
    return op


def _check_version(request: AppendRequest, version: int) -> None:
    if version + len(request.events) >= EVENTS_MAX:
        message = f"kvstore: the version of {_shown(request.stream)} must stay below {EVENTS_MAX}"
        raise KvError(Code.FAILED_PRECONDITION, message)
    if request.HasField("expected") and request.expected != version:
        raise errors.version_conflict(_shown(request.stream), request.expected, version)


def _shown(stream: bytes) -> str:
    return "stream " + repr(stream[:_SHOWN_BYTES]).removeprefix("b")


def _charge(allowance: Allowance, keys: int, size: int) -> None:
    try:
        allowance.charge(keys, size)
    except KvError:
        raise TOO_COSTLY.fresh() from None


async def _version_of(reader: Reader, stream: bytes, allowance: Allowance, time_slice: Budget) -> int:
    """Return a stream's version. However far the version key lags, a bisection finds the last event in 40 seeks."""
    stored = _stored_version(reader, stream, allowance)
    last = await _first_event(reader, stream, stored + 1, EVENTS_MAX, allowance, time_slice)
    if not last:
        return stored

    end = EVENTS_MAX  # no event has this number or a higher one
    while last + 1 < end:
        middle = (last + end) // 2
        number = await _first_event(reader, stream, middle, end, allowance, time_slice)
        if number:
            last = number
        else:
            end = middle
    return last


def _stored_version(reader: Reader, stream: bytes, allowance: Allowance) -> int:
    kv = reader.get_unexpired(version_key(stream)) or b""
    _charge(allowance, 0, len(kv))
    value = KeyValue.FromString(kv).value
    if not value.isdigit():
        return 0
    # `int` raises for a very long number.
    return int(value) if len(value) <= _VERSION_DIGITS_MAX else EVENTS_MAX


async def _first_event(
    reader: Reader, stream: bytes, start: int, end: int, allowance: Allowance, time_slice: Budget
) -> int:
    """Return the lowest number in [start, end) that an event has, or 0."""
    if start >= end:
        return 0
    _charge(allowance, SEEK_KEYS, 0)
    scan = reader.scan_latest(event_key(stream, start), event_key(stream, end))
    chunk_keys = 1
    while not scan.done:
        for row, kv in scan.rows(chunk_keys):
            # Chunk sizes may differ between members, but all must reach the limit at the same key.
            _charge(allowance, 1, len(kv))
            key = row.removeprefix(schema.LATEST)
            number = event_number(stream, key)
            if number and reader.get_unexpired(key) is not None:
                return number
        chunk_keys = min(2 * chunk_keys, _CHUNK_MAX)
        await time_slice.pause_if_spent()
    return 0
