"""The result of a range read, and its encoding as a RangeResponse.

Concatenated protobuf messages parse as one message. So a large response is encoded in parts, which are never joined:

    header, kvs  |  kvs  |  kvs, count, more
"""

from typing import Final, final

from kvstore.store.state.mvcc.encoding import range_response
from kvstore.store.state.mvcc.slices import Budget

# The size of one part of a response. Small parts let the allocator reuse the memory of already encoded KeyValues.
_PART_BYTES: Final = 64 << 10


@final
class RangeResult:
    __slots__ = ("count", "kvs", "more")

    def __init__(self, kvs: list[bytes], count: int, more: bool) -> None:
        self.kvs = kvs  # encoded KeyValues
        self.count = count  # keys in the interval, whatever the limit and the filters are
        self.more = more  # whether the limit truncated the result

    def __repr__(self) -> str:
        return f"RangeResult({len(self.kvs)} of {self.count}{' more' if self.more else ''})"


async def response_parts(header: bytes, result: RangeResult, budget: Budget) -> list[bytes]:
    """Encode a RangeResponse in time slices, as parts to be concatenated. This empties `result.kvs`."""
    parts: list[bytes] = []
    kvs: list[bytes] = []
    size = 0
    result.kvs.reverse()  # so that popping takes them in order, and frees them as the parts are encoded
    while result.kvs:
        kv = result.kvs.pop()
        kvs.append(kv)
        size += len(kv)
        if size >= _PART_BYTES:
            # Default values are not encoded, so only the last part has the fields `count` and `more`.
            parts.append(range_response(header, kvs, count=0, more=False))
            header = b""  # only the first part has the header
            kvs = []
            size = 0
            await budget.pause_if_spent()
    parts.append(range_response(header, kvs, result.count, result.more))
    return parts
