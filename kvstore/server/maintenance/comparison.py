"""Finds the keys that differ between members, and the members that are wrong, for `kvctl check` and corruption.py.

    the coordinating member: hashes of its next 64 ranges --> hashes of the same ranges from all others
    for a range that differs: a hash for each of its keys, from every member

No hashes are stored: they are computed on request, using at most half a core. The data of a majority of all members is
considered correct. Without a majority a key is `disputed`, and the corrupt member is unknown.
"""

import asyncio
from collections import Counter
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import Final, final
from zlib import crc32

from kvstore.errors import COMPACTED, MALFORMED, TIMEOUT_CONNECTION_LOST, KvError
from kvstore.mvcc.history.erasing import comparable_view
from kvstore.mvcc.range_hash import hash_keys, hash_ranges
from kvstore.mvcc.store import ReadView
from kvstore.pb.peer_pb2 import HashRangesRequest, HashRangesResponse, RangeHash
from kvstore.server.members.leader_calls import HASH_RANGES, LeaderCalls, query
from kvstore.server.members.peers import Peers
from kvstore.server.replica import Replica

RANGES_MAX: Final = 64  # maximum number of ranges compared per request
ENDS_BYTES_MAX: Final = 1 << 20  # maximum total size of the range end keys in one request
KEYS_MAX: Final = 10_000  # maximum number of keys hashed individually in one range
KEYS_BYTES_MAX: Final = 1 << 20
WRONG_MAX: Final = 10  # maximum number of differing keys reported per member
RESPONSE_SECONDS: Final = 60.0
ATTEMPTS: Final = 5  # a comparison starts again if a compaction or an erasure interrupts it
# Calls to a member that has just restarted fail for up to 1.2 s, until the channel's reconnect backoff ends.
RECONNECT_ATTEMPTS: Final = 12
RECONNECT_PAUSE_SECONDS: Final = 0.25
NOBODY: Final = 0  # stands in for the member id if the corrupt member cannot be determined
_FIRST_KEY: Final = b""
_NO_END: Final = b""  # as the end of a range
_CURRENT_REVISION: Final = 0


@dataclass(slots=True)
class Report:
    """The result of comparing some consecutive key ranges."""

    revision: int
    compact_revision: int
    next_key: bytes = b""  # where the next comparison begins; empty after the last range
    hashes: dict[int, int] = field(default_factory=dict)  # by member: one hash over all the compared ranges
    errors: dict[int, KvError] = field(default_factory=dict)  # by member: why it could not be compared
    # The first few differing keys of each member. Keys on which no majority agrees are listed under NOBODY.
    wrong: dict[int, list[bytes]] = field(default_factory=dict)


@final
class Comparison:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._hashing = asyncio.Lock()  # only one hash is computed at a time
        calls.methods[HASH_RANGES] = self._answer

    async def run(self) -> dict[int, list[bytes]]:
        """Compare all keys, and return the first differing keys of each member. Raises KvError."""
        wrong: dict[int, list[bytes]] = {}
        report = await self.part(_FIRST_KEY, _CURRENT_REVISION)
        while True:
            for member, keys in report.wrong.items():
                wrong[member] = (wrong.get(member, []) + keys)[:WRONG_MAX]
            if not report.next_key:
                return wrong
            report = await self.part(report.next_key, report.revision)

    async def part(self, key: bytes, revision: int) -> Report:
        """Compare the next ranges from `key` on. Raises KvError."""
        for _ in range(ATTEMPTS):
            try:
                return await self._compare_ranges(key, revision)
            except KvError as error:
                if error != COMPACTED:
                    raise
                revision = _CURRENT_REVISION
                await self._replica.linearizable()
        raise COMPACTED.fresh()

    async def _compare_ranges(self, key: bytes, revision: int) -> Report:
        store = self._replica.store
        if revision == _CURRENT_REVISION:
            revision = store.current_revision
        report = Report(revision, store.compact_revision)
        make_request = partial(
            HashRangesRequest,
            revision=report.revision,
            compact_revision=report.compact_revision,
            erasures=store.erasures,
        )

        # This member chooses where the ranges end, and the others then hash the same ranges.
        request = make_request(key=key)
        own = await self._hash_locally(request)
        report.next_key = own.ranges[-1].end
        request.ends.extend([range_hash.end for range_hash in own.ranges])
        responses = {self._replica.member_id: own} | await self._query_others(request, report)
        for member, response in responses.items():
            hashes = [range_hash.hash.to_bytes(4, "big") for range_hash in response.ranges]
            report.hashes[member] = crc32(b"".join(hashes))

        # Compare a differing range key by key, unless enough keys of its wrong members are known already.
        for position, end in enumerate(request.ends):
            wrong = self._wrong_members({member: response.ranges[position] for member, response in responses.items()})
            if any(len(report.wrong.get(member, [])) < WRONG_MAX for member in wrong):
                await self._find_differing_keys(make_request(key=key, ends=[end], by_key=True), report)
            key = end  # the next range begins here
        return report

    async def _find_differing_keys(self, request: HashRangesRequest, report: Report) -> None:
        """Add the keys of one range that differ to `report.wrong`."""
        own = await self._hash_locally(request)
        responses = {self._replica.member_id: own} | await self._query_others(request, report)
        by_member = {}  # member -> key -> its hash; in these responses, `end` is the key itself
        for member, response in responses.items():
            by_member[member] = {key_hash.end: key_hash for key_hash in response.ranges}

        # A truncated response says nothing about later keys, so compare only up to the earliest truncation.
        last_comparable_key = min(
            [response.ranges[-1].end for response in responses.values() if response.more], default=None
        )
        for key in sorted(set().union(*by_member.values())):
            if last_comparable_key is not None and key > last_comparable_key:
                break
            # A member that lacks the key counts with an empty hash.
            hashes = {member: by_key.get(key, RangeHash()) for member, by_key in by_member.items()}
            for member in self._wrong_members(hashes):
                keys = report.wrong.setdefault(member, [])
                if len(keys) < WRONG_MAX:
                    keys.append(key)

    def _wrong_members(self, hashes: dict[int, RangeHash]) -> set[int]:
        """Return the members whose data differs from the majority's or is internally inconsistent."""
        damaged = {member for member, range_hash in hashes.items() if range_hash.damaged}
        others = {member: range_hash.hash for member, range_hash in hashes.items() if member not in damaged}
        return damaged | differing(others, len(self._peers.table()))

    # Requests between members

    async def _query_others(self, request: HashRangesRequest, report: Report) -> dict[int, HashRangesResponse]:
        """Return the responses of all other members, and record their errors in `report`. Raises COMPACTED."""
        members = [member.id for member in self._peers.table() if member.id != self._replica.member_id]
        # Wait for a reconnect only on the first request. Otherwise a member that is down would delay every request.
        is_first = request.key == _FIRST_KEY and not request.by_key
        ask = self._ask_until_connected if is_first else self._ask
        responses = await asyncio.gather(*[ask(member, request) for member in members])
        by_member: dict[int, HashRangesResponse] = {}
        for member, response in zip(members, responses, strict=True):
            if isinstance(response, HashRangesResponse):
                by_member[member] = response
            elif response == COMPACTED:
                raise response.fresh()
            else:
                report.errors[member] = response
        return by_member

    async def _ask_until_connected(self, member: int, request: HashRangesRequest) -> HashRangesResponse | KvError:
        for _ in range(RECONNECT_ATTEMPTS):
            response = await self._ask(member, request)
            if response != TIMEOUT_CONNECTION_LOST:
                return response
            await asyncio.sleep(RECONNECT_PAUSE_SECONDS)
        return await self._ask(member, request)

    async def _ask(self, member: int, request: HashRangesRequest) -> HashRangesResponse | KvError:
        raw = request.SerializeToString()
        response = await query(self._calls.ask, member, HASH_RANGES, raw, RESPONSE_SECONDS, HashRangesResponse)
        if isinstance(response, KvError):
            return response
        if not request.by_key and len(response.ranges) != len(request.ends):
            return MALFORMED
        return response

    async def _answer(self, raw: bytes) -> bytes:
        """Serve the RPC HashRanges. Raises KvError."""
        request = HashRangesRequest.FromString(raw)
        store = self._replica.store
        if request.revision > store.current_revision or request.erasures > store.erasures:
            await self._replica.linearizable()  # catch up with the caller, which has applied more entries
        return (await self._hash_locally(request)).SerializeToString()

    async def _hash_locally(self, request: HashRangesRequest) -> HashRangesResponse:
        async with self._hashing:
            with await comparable_view(self._replica.store) as view:
                if view.erasures != request.erasures:
                    # An erasure changes past values as a compaction does, so the hashes are not comparable.
                    raise COMPACTED.fresh()
                if request.by_key:
                    return await _by_key(view, request)
                return await _by_range(view, request)


async def _by_key(view: ReadView, request: HashRangesRequest) -> HashRangesResponse:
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


async def _by_range(view: ReadView, request: HashRangesRequest) -> HashRangesResponse:
    """Hash the requested ranges. If the request names no ends, this member chooses the ranges."""
    response = HashRangesResponse()
    size = 0
    ends = list(request.ends)
    async with aclosing(hash_ranges(view, request.key, ends, request.compact_revision, request.revision)) as ranges:
        async for range_hash in ranges:
            response.ranges.add(end=range_hash.end, hash=range_hash.hash, damaged=range_hash.damaged)
            size += len(range_hash.end)
            is_full = len(response.ranges) >= RANGES_MAX or size >= ENDS_BYTES_MAX
            if is_full and not ends:
                break
    return response


def differing(hashes: dict[int, int], members: int) -> set[int]:
    """Return the members whose hash differs from the majority's, or {NOBODY} if no hash has a majority."""
    counts = Counter(hashes.values())
    if len(counts) <= 1:
        return set()
    [(commonest, count)] = counts.most_common(1)
    if count <= members // 2:
        return {NOBODY}
    return {member for member, value in hashes.items() if value != commonest}
