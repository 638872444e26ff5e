"""Finds the keys that differ between members, and the members that are wrong, for `kvctl check` and periodic_check.py.

The keys are compared in parts of a few ranges each. This member chooses the ranges of a part, and all members hash
them. If the hashes of a range differ, all members then hash each key of that range.

If no data counts as correct (store/data/witnesses.py), the corrupt member is unknown.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, final
from zlib import crc32

from kvstore.errors import COMPACTED, KvError
from kvstore.operations.consistency.range_hashes import RANGES_MAX, RangeHashes
from kvstore.pb.peer_pb2 import HashRangesRequest, HashRangesResponse, RangeHash
from kvstore.store.data.witnesses import Witnesses, correct_group
from kvstore.store.membership.leader_calls import LeaderCalls
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.members import MemberRecord

WRONG_MAX: Final = 10  # maximum number of differing keys reported per member
ATTEMPTS: Final = 5  # a comparison starts again if a compaction or an erasure interrupts it
NOBODY: Final = 0  # stands in for the member id if the corrupt member cannot be determined
_CURRENT_REVISION: Final = 0


@dataclass(slots=True)
class Report:
    """The result of comparing some consecutive key ranges."""

    revision: int
    compact_revision: int
    erasures: int  # like the two revisions, this must be the same on all members for their hashes to be comparable
    next_key: bytes = b""  # where the next comparison begins; empty after the last range
    hashes: dict[int, int] = field(default_factory=dict)  # by member: one hash over all the compared ranges
    damaged: set[int] = field(default_factory=set)  # the members whose rows contradict each other
    copies: Collection[int] = ()  # the members that are no witnesses; known only if the hashes differ
    errors: dict[int, KvError] = field(default_factory=dict)  # by member: why it could not be compared
    # The first few differing keys of each member. Keys on which no majority agrees are listed under NOBODY.
    wrong: dict[int, list[bytes]] = field(default_factory=dict)

    def has_room_for(self, member: int) -> bool:
        return len(self.wrong.get(member, [])) < WRONG_MAX

    def add_differing_key(self, member: int, key: bytes) -> None:
        if self.has_room_for(member):
            self.wrong.setdefault(member, []).append(key)


@final
class Comparison:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers, witnesses: Witnesses) -> None:
        self._replica = replica
        self._peers = peers
        self._witnesses = witnesses
        self._hashes = RangeHashes(replica, calls, peers)

    @property
    def last_key(self) -> bytes:
        """Where the last part in which this member took part begins."""
        return self._hashes.last_key

    async def part(
        self, key: bytes, revision: int = _CURRENT_REVISION, *, members: Collection[int], ranges_max: int = RANGES_MAX
    ) -> Report:
        """Compare one part of the keys with these members: the next ranges from `key` on. Raises KvError."""
        for _ in range(ATTEMPTS):
            try:
                return await self._compare_ranges(key, revision, members, ranges_max)
            except KvError as error:
                if error != COMPACTED:
                    raise
                revision = _CURRENT_REVISION
                await self._replica.linearizable()
        raise COMPACTED.fresh()

    async def _compare_ranges(self, start: bytes, revision: int, members: Collection[int], ranges_max: int) -> Report:
        store = self._replica.store
        compared_revision = store.current_revision if revision == _CURRENT_REVISION else revision
        report = Report(compared_revision, store.compact_revision, store.erasures)

        # This member chooses where the ranges end, and the others then hash the same ranges.
        local = await self._hashes.hash_locally(_request(report, start, ends=[]), ranges_max)
        ends = [range_hash.end for range_hash in local.ranges]
        report.next_key = ends[-1]
        responses = await self._collect_responses(members, _request(report, start, ends), local, report)
        report.hashes = {member: _combined_hash(response) for member, response in responses.items()}
        report.copies = await self._witnesses.copies_if_disputed(report.hashes)

        for position, (low, high) in enumerate(pairwise([start, *ends])):
            hashes = {member: response.ranges[position] for member, response in responses.items()}
            report.damaged.update(member for member, range_hash in hashes.items() if range_hash.damaged)
            if any(report.has_room_for(member) for member in self._wrong_members(hashes, report.copies)):
                await self._find_differing_keys(low, high, report)
        return report

    async def _find_differing_keys(self, start: bytes, end: bytes, report: Report) -> None:
        """Compare one range key by key, and add the keys that differ to the report."""
        request = _request(report, start, [end], by_key=True)
        local = await self._hashes.hash_locally(request)
        responses = await self._collect_responses(report.hashes, request, local, report)

        key_hashes = {member: _hashes_by_key(response) for member, response in responses.items()}
        for key in _comparable_keys(responses.values()):
            # A member that lacks the key counts with an empty hash.
            hashes = {member: by_key.get(key, RangeHash()) for member, by_key in key_hashes.items()}
            for member in self._wrong_members(hashes, report.copies):
                report.add_differing_key(member, key)

    async def _collect_responses(
        self, members: Iterable[int], request: HashRangesRequest, local: HashRangesResponse, report: Report
    ) -> dict[int, HashRangesResponse]:
        """Return this member's response and those of the others, whose errors go into the report. Raises COMPACTED."""
        responses = {self._replica.member_id: local}
        others = await self._hashes.query(members, request)
        for member, response in others.items():
            if isinstance(response, HashRangesResponse):
                responses[member] = response
            elif response == COMPACTED:
                raise response.fresh()
            else:
                report.errors[member] = response
        return responses

    def _wrong_members(self, hashes: dict[int, RangeHash], copies: Collection[int]) -> set[int]:
        """Return the members whose data differs from the majority's or is internally inconsistent."""
        damaged = {member for member, range_hash in hashes.items() if range_hash.damaged}
        others = {member: range_hash.hash for member, range_hash in hashes.items() if member not in damaged}
        return damaged | dissenting_members(others, self._peers.table(), copies)


def dissenting_members(
    hashes: dict[int, int], members: list[MemberRecord], copies: Collection[int], damaged: Collection[int] = ()
) -> set[int]:
    """Return those in `hashes` that lack the correct data, or {NOBODY} if they differ and no data counts as correct.

    `members` has all members of the cluster. The `copies` are no witnesses, and the rows of the `damaged` members
    contradict each other.
    """
    intact = {member: value for member, value in hashes.items() if member not in damaged}
    if intact == hashes and len(set(hashes.values())) <= 1:
        return set()
    correct = correct_group(intact, members, copies)
    return hashes.keys() - correct if correct else {NOBODY}


def _request(report: Report, start: bytes, ends: list[bytes], *, by_key: bool = False) -> HashRangesRequest:
    """Return a request for hashes of the state that the report is about."""
    return HashRangesRequest(
        revision=report.revision,
        compact_revision=report.compact_revision,
        erasures=report.erasures,
        key=start,
        ends=ends,
        by_key=by_key,
    )


def _combined_hash(response: HashRangesResponse) -> int:
    hashes = [range_hash.hash.to_bytes(4, "big") for range_hash in response.ranges]
    return crc32(b"".join(hashes))


def _hashes_by_key(response: HashRangesResponse) -> dict[bytes, RangeHash]:
    """Read a response to a `by_key` request, in which each "range" is a single key, held in the field `end`."""
    return {key_hash.end: key_hash for key_hash in response.ranges}


def _comparable_keys(responses: Iterable[HashRangesResponse]) -> list[bytes]:
    """Return the keys of all responses in order, up to where the first one is truncated and says nothing more."""
    keys: set[bytes] = set()
    truncated_after: list[bytes] = []
    for response in responses:
        keys.update(_hashes_by_key(response))
        if response.more:
            truncated_after.append(response.ranges[-1].end)
    if not truncated_after:
        return sorted(keys)
    last_key = min(truncated_after)
    return sorted(key for key in keys if key <= last_key)
