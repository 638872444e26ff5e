"""Adds up the sizes of the keys in each folder of a range, a page at a time."""

from itertools import groupby
from typing import Final

from kvstore.common.key_ranges import range_bounds
from kvstore.pb.keys_pb2 import SizesRequest, SizesResponse
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeRequest
from kvstore.store.state.mvcc.reads.lookahead import Lookahead
from kvstore.store.state.mvcc.reads.meter import Meter
from kvstore.store.state.mvcc.reads.sources import Latest, Source, Unexpired
from kvstore.store.state.mvcc.view import ReadView

DEPTH_MAX: Final = 256
# A page ends with the step that reaches one of these limits.
PAGE_KEYS: Final = 10_000
PAGE_BYTES: Final = 32 << 20  # of the keys and values that are read
PAGE_NAME_BYTES: Final = 1 << 20  # of the names in the response
_STEP_KEYS: Final = 250


async def sizes_page(view: ReadView, request: SizesRequest, meter: Meter) -> SizesResponse:
    """Return the first page of the range. Raises the meter's errors."""
    low, high = range_bounds(request.key, request.range_end)
    source: Source = Latest(view, low, high)
    if view.count_expired(low, high) != 0:
        source = Unexpired(source, view)
    lookahead = Lookahead(view, RangeRequest(key=request.key, range_end=request.range_end), source, PAGE_KEYS)
    budget = view.budget()

    response = SizesResponse()
    keys_read = bytes_read = name_bytes = 0
    while not source.ended:
        step = source.kvs(_STEP_KEYS)
        await lookahead.advance(step)
        kvs = [KeyValue.FromString(kv) for kv in step]
        for name, group in groupby(kvs, lambda kv: _folder_or_key(kv.key, request.depth)):
            if not response.sizes or response.sizes[-1].name != name:
                meter.keep([name])
                response.sizes.add(name=name)
                name_bytes += len(name)
            sizes = [len(kv.key) + len(kv.value) for kv in group]
            response.sizes[-1].keys += len(sizes)
            response.sizes[-1].size += sum(sizes)

        keys_read += len(step)
        bytes_read += sum(map(len, step))
        if not source.ended and (keys_read >= PAGE_KEYS or bytes_read >= PAGE_BYTES or name_bytes >= PAGE_NAME_BYTES):
            response.next_key = kvs[-1].key + b"\0"
            break
        await budget.pause_if_spent()
    return response


def _folder_or_key(key: bytes, depth: int) -> bytes:
    """Return the key up to and including its slash number `depth`, or all of it if it has fewer."""
    parts = key.split(b"/", depth)
    return key.removesuffix(parts[-1]) if len(parts) > depth else key
