"""Both sides of the RPC HashRanges, by which members hash ranges of their keys for comparison.py.

    request                          response
    key=a                            a hash for each of the next ranges from a on; the member chooses their ends
    key=a, ends=[f, m]               a hash for [a, f), and one for [f, m)
    key=a, ends=[f], by_key=True     a hash for each key in [a, f)

No hashes are stored: they are computed on request, using at most half a core.
"""

import asyncio
from collections.abc import Iterable
from contextlib import aclosing
from typing import Final, final

from kvstore.errors import COMPACTED, MALFORMED, TIMEOUT_CONNECTION_LOST, KvError
from kvstore.pb.peer_pb2 import HashRangesRequest, HashRangesResponse
from kvstore.store.data.repair import MAY_BE_CORRUPT
from kvstore.store.membership.leader_calls import HASH_RANGES, LeaderCalls, query
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.state.mvcc.history.erasing import comparable_view
from kvstore.store.state.mvcc.range_hash import hash_keys, hash_ranges
from kvstore.store.state.mvcc.store import ReadView

RANGES_MAX: Final = 64  # maximum number of ranges compared per request
ENDS_BYTES_MAX: Final = 1 << 20  # maximum total size of the range end keys in one request
KEYS_MAX: Final = 10_000  # maximum number of keys hashed individually in one range
KEYS_BYTES_MAX: Final = 1 << 20
RESPONSE_SECONDS: Final = 60.0
# A range never ends within a key's history, however long that is. So others get this many times our own time on top.
SLOWER_MAX: Final = 4
# Calls to a member that has just restarted fail for up to 1.2 s, until the channel's reconnect backoff ends.
RECONNECT_ATTEMPTS: Final = 12
RECONNECT_PAUSE_SECONDS: Final = 0.25
FIRST_KEY: Final = b""
_NO_END: Final = b""  # as the end of a range


@final
class RangeHashes:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._hashing = asyncio.Lock()  # only one hash is computed at a time
        self.last_key = FIRST_KEY  # where the ranges that were hashed last begin
        self._local_seconds = 0.0  # how long they took
        calls.methods[HASH_RANGES] = self._serve_hash_ranges

    # The other members' hashes

    async def query(
        self, members: Iterable[int], request: HashRangesRequest
    ) -> dict[int, HashRangesResponse | KvError]:
        """Return the response or the error of each of these members, except this one."""
        members = sorted(set(members) - {self._replica.member_id})
        # Wait for a reconnect only on the first request. Otherwise a member that is down would delay every request.
        is_first = request.key == FIRST_KEY and not request.by_key
        query_member = self._query_until_connected if is_first else self._query_member
        responses = await asyncio.gather(*[query_member(member, request) for member in members])
        return dict(zip(members, responses, strict=True))

    async def _query_until_connected(self, member: int, request: HashRangesRequest) -> HashRangesResponse | KvError:
        for _ in range(RECONNECT_ATTEMPTS):
            response = await self._query_member(member, request)
            if response != TIMEOUT_CONNECTION_LOST:
                return response
            await asyncio.sleep(RECONNECT_PAUSE_SECONDS)
        return await self._query_member(member, request)

    async def _query_member(self, member: int, request: HashRangesRequest) -> HashRangesResponse | KvError:
        raw = request.SerializeToString()
        timeout = RESPONSE_SECONDS + SLOWER_MAX * self._local_seconds
        response = await query(self._calls.ask, member, HASH_RANGES, raw, timeout, HashRangesResponse)
        if isinstance(response, KvError):
            return response
        if not request.by_key and len(response.ranges) != len(request.ends):
            return MALFORMED
        return response

    # This member's hashes

    async def _serve_hash_ranges(self, raw: bytes) -> bytes:
        """Serve the RPC HashRanges. Raises KvError."""
        request = HashRangesRequest.FromString(raw)
        store = self._replica.store
        if request.revision > store.current_revision or request.erasures > store.erasures:
            await self._replica.linearizable()  # catch up with the caller, which has applied more entries
        return (await self.hash_locally(request)).SerializeToString()

    async def hash_locally(self, request: HashRangesRequest, ranges_max: int = RANGES_MAX) -> HashRangesResponse:
        """`ranges_max` limits the number of ranges that this member chooses. Raises KvError."""
        if self._peers.may_be_corrupt:  # a read that failed would fail again, and end the process after each start
            raise MAY_BE_CORRUPT.fresh()
        async with self._hashing:
            began_at = self._replica.now()
            with await comparable_view(self._replica.store) as view:
                if view.erasures != request.erasures:
                    # An erasure changes past values as a compaction does, so the hashes are not comparable.
                    raise COMPACTED.fresh()
                if request.by_key:
                    return await _hash_each_key(view, request)
                response = await _hash_each_range(view, request, ranges_max)
            self.last_key = request.key
            self._local_seconds = self._replica.now() - began_at
            return response


async def _hash_each_key(view: ReadView, request: HashRangesRequest) -> HashRangesResponse:
    """Hash each key of one range. In the response, the `end` of each item is the key."""
    response = HashRangesResponse()
    size = 0
    end = request.ends[0] if request.ends else _NO_END
    async with aclosing(hash_keys(view, request.key, end, request.compact_revision, request.revision)) as keys:
        async for key_hash in keys:
            if len(response.ranges) >= KEYS_MAX or size >= KEYS_BYTES_MAX:
                response.more = True
                break
            if key_hash.versions or key_hash.damaged:
                response.ranges.add(end=key_hash.key, hash=key_hash.hash, damaged=key_hash.damaged)
                size += len(key_hash.key)
    return response


async def _hash_each_range(view: ReadView, request: HashRangesRequest, ranges_max: int) -> HashRangesResponse:
    """Hash the requested ranges. If the request names no ends, this member chooses the ranges."""
    response = HashRangesResponse()
    size = 0
    ends = list(request.ends)
    async with aclosing(hash_ranges(view, request.key, ends, request.compact_revision, request.revision)) as ranges:
        async for range_hash in ranges:
            response.ranges.add(end=range_hash.end, hash=range_hash.hash, damaged=range_hash.damaged)
            size += len(range_hash.end)
            is_full = len(response.ranges) >= ranges_max or size >= ENDS_BYTES_MAX
            if is_full and not ends:
                break
    return response
