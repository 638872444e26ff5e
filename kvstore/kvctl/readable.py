"""`kvctl get --only-readable`: read those parts of a range that the user's permissions cover.

A member refuses a range if any of it is forbidden. So for a user who may read only a/ and c/, a read of all keys
becomes two requests, whose results are merged.
"""

from dataclasses import replace
from typing import Any, Final

from kvstore.auth.ranges import Ranges
from kvstore.client import Client
from kvstore.client.types import GetResult
from kvstore.common.key_ranges import range_bounds

_OPEN_END: Final = b"\0"  # in etcd's API, the end of a range that has no upper bound


async def get_readable(
    client: Client, key: bytes, end: bytes | None, *, revision: int, limit: int, **options: Any
) -> GetResult:
    """Read the parts of a range that the user may read, all at one revision."""
    first_part, *other_parts = await _readable_parts(client, key, end)
    result = await client.get(*first_part, revision=revision, limit=limit, **options)
    # If no revision was requested, read the other parts at the revision at which the first part was read.
    revision = revision or result.header.revision

    for part in other_parts:
        part_result = await client.get(*part, revision=revision, limit=limit, **options)
        kvs = result.kvs + part_result.kvs
        has_more = result.more or part_result.more
        if limit > 0 and len(kvs) > limit:
            kvs = kvs[:limit]
            has_more = True
        result = replace(result, kvs=kvs, more=has_more, count=result.count + part_result.count)
    return result


async def _readable_parts(client: Client, key: bytes, end: bytes | None) -> list[tuple[bytes, bytes | None]]:
    """Fetch the user's permissions, and return the (first key, end) of each readable part of the range."""
    access = await client.auth.access()
    readable = Ranges([range_bounds(*permitted) for permitted in access.readable])
    requested = range_bounds(key, end or b"")  # the interval [low, high), where a `high` of None is unbounded
    parts = list(readable.within(*requested))
    if not parts:
        # Nothing is readable. Request the whole range, so that the user gets the member's permission error.
        return [(key, end)]
    return [(low, high or _OPEN_END) for low, high in parts]
