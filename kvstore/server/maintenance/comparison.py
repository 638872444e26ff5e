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


@dataclass(slots=True)
class Found:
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
        self._one = asyncio.Lock()  # only one hash is computed at a time
        calls.methods[HASH_RANGES] = self._answer

    async def run(self) -> dict[int, list[bytes]]:
        """Compare all keys, and return the first differing keys of each member, as in `Found.wrong`. Raises KvError."""
        wrong: dict[int, list[bytes]] = {}
        found = await self.part(b"", 0)
        while True:
            for member, keys in found.wrong.items():
                wrong[member] = (wrong.get(member, []) + keys)[:WRONG_MAX]
            if not found.next_key:
                return wrong
            found = await self.part(found.next_key, found.revision)

    async def part(self, key: bytes, revision: int) -> Found:
        """Compare the next ranges from `key` on. Raises KvError."""
        for _ in range(ATTEMPTS):
            try:
                return await self._part(key, revision)
            except KvError as error:
                if error != COMPACTED:
                    raise
                revision = 0
                await self._replica.linearizable()
        raise COMPACTED.fresh()

    async def _part(self, key: bytes, revision: int) -> Found:
        store = self._replica.store
        found = Found(revision or store.current_revision, store.compact_revision)
        request = partial(
            HashRangesRequest, revision=found.revision, compact_revision=found.compact_revision, erasures=store.erasures
        )
        wanted = request(key=key)
        own = await self._own(wanted)
        found.next_key = own.ranges[-1].end
        wanted.ends.extend([one.end for one in own.ranges])
        answers = {self._replica.member_id: own} | await self._others(wanted, found)
        for member, answer in answers.items():
            found.hashes[member] = crc32(b"".join([one.hash.to_bytes(4, "big") for one in answer.ranges]))
        for position, end in enumerate(wanted.ends):
            wrong = self._wrong_members({member: answer.ranges[position] for member, answer in answers.items()})
            if any(len(found.wrong.get(member, [])) < WRONG_MAX for member in wrong):
                await self._name(request(key=key, ends=[end], by_key=True), found)
            key = end
        return found

    async def _name(self, wanted: HashRangesRequest, found: Found) -> None:
        """Find the keys of this range that differ."""
        answers = {self._replica.member_id: await self._own(wanted)} | await self._others(wanted, found)
        by_member = {member: {one.end: one for one in answer.ranges} for member, answer in answers.items()}
        # A truncated response says nothing about later keys, so compare only up to the earliest truncation.
        last = min([answer.ranges[-1].end for answer in answers.values() if answer.more], default=None)
        for key in sorted(set().union(*by_member.values())):
            if last is not None and key > last:
                break
            absent = RangeHash()
            for member in self._wrong_members({member: keys.get(key, absent) for member, keys in by_member.items()}):
                keys = found.wrong.setdefault(member, [])
                if len(keys) < WRONG_MAX:
                    keys.append(key)

    def _wrong_members(self, hashes: dict[int, RangeHash]) -> set[int]:
        """Return the members whose data differs from the majority's or is internally inconsistent."""
        damaged = {member for member, one in hashes.items() if one.damaged}
        others = {member: one.hash for member, one in hashes.items() if member not in damaged}
        return damaged | differing(others, len(self._peers.table()))

    # Requests between members

    async def _others(self, wanted: HashRangesRequest, found: Found) -> dict[int, HashRangesResponse]:
        """Return the responses of all other members, and record their errors in `found`. Raises COMPACTED."""
        members = [member.id for member in self._peers.table() if member.id != self._replica.member_id]
        # Wait for a reconnect only on the first request. Otherwise a member that is down would delay every request.
        ask = self._ask if wanted.key or wanted.by_key else self._ask_until_connected
        answers = await asyncio.gather(*[ask(member, wanted) for member in members])
        given: dict[int, HashRangesResponse] = {}
        for member, answer in zip(members, answers, strict=True):
            if isinstance(answer, HashRangesResponse):
                given[member] = answer
            elif answer == COMPACTED:
                raise answer.fresh()
            else:
                found.errors[member] = answer
        return given

    async def _ask_until_connected(self, member: int, wanted: HashRangesRequest) -> HashRangesResponse | KvError:
        for _ in range(RECONNECT_ATTEMPTS):
            answer = await self._ask(member, wanted)
            if answer != TIMEOUT_CONNECTION_LOST:
                return answer
            await asyncio.sleep(RECONNECT_PAUSE_SECONDS)
        return await self._ask(member, wanted)

    async def _ask(self, member: int, wanted: HashRangesRequest) -> HashRangesResponse | KvError:
        request = wanted.SerializeToString()
        answer = await query(self._calls.ask, member, HASH_RANGES, request, RESPONSE_SECONDS, HashRangesResponse)
        if isinstance(answer, KvError) or wanted.by_key or len(answer.ranges) == len(wanted.ends):
            return answer
        return MALFORMED

    async def _answer(self, request: bytes) -> bytes:
        """Serve the RPC HashRanges. Raises KvError."""
        wanted = HashRangesRequest.FromString(request)
        store = self._replica.store
        if wanted.revision > store.current_revision or wanted.erasures > store.erasures:
            await self._replica.linearizable()  # catch up with the caller, which has applied more entries
        return (await self._own(wanted)).SerializeToString()

    async def _own(self, wanted: HashRangesRequest) -> HashRangesResponse:
        async with self._one:
            with await comparable_view(self._replica.store) as view:
                if view.erasures != wanted.erasures:
                    # An erasure changes past values as a compaction does, so the hashes are not comparable.
                    raise COMPACTED.fresh()
                return await (_by_key(view, wanted) if wanted.by_key else _by_range(view, wanted))


async def _by_key(view: ReadView, wanted: HashRangesRequest) -> HashRangesResponse:
    answer = HashRangesResponse()
    size = 0
    end = wanted.ends[0] if wanted.ends else b""
    async with aclosing(hash_keys(view, wanted.key, end, wanted.compact_revision, wanted.revision)) as keys:
        async for one in keys:
            if len(answer.ranges) >= KEYS_MAX or size >= KEYS_BYTES_MAX:
                answer.more = True
                break
            if one.versions or one.damaged:
                answer.ranges.add(end=one.key, hash=one.hash, damaged=one.damaged)
                size += len(one.key)
    return answer


async def _by_range(view: ReadView, wanted: HashRangesRequest) -> HashRangesResponse:
    answer = HashRangesResponse()
    size = 0
    ends = list(wanted.ends)
    async with aclosing(hash_ranges(view, wanted.key, ends, wanted.compact_revision, wanted.revision)) as ranges:
        async for one in ranges:
            answer.ranges.add(end=one.end, hash=one.hash, damaged=one.damaged)
            size += len(one.end)
            if not ends and (len(answer.ranges) >= RANGES_MAX or size >= ENDS_BYTES_MAX):
                break
    return answer


def differing(hashes: dict[int, int], members: int) -> set[int]:
    """Return the members whose hash differs from the majority's, or {NOBODY} if no hash has a majority."""
    [(most, count)] = Counter(hashes.values()).most_common(1) or [(0, 0)]
    if count == len(hashes):
        return set()
    return {member for member, value in hashes.items() if value != most} if count > members // 2 else {NOBODY}
