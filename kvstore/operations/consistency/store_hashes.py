"""The check at a member's start, by one hash over all keys, which each member computes for the RPC HashKV.

Only hashes with the same revision, compact revision and number of erasures are compared; a member that differs in one
of these is left out.

Before a member hashes, it checks that its own rows are consistent. If they are not, it responds with the error CORRUPT.
"""

import asyncio
from typing import Final, final

import structlog

from kvstore.common.histogram import HASHES_BY_REVISION
from kvstore.errors import CORRUPT, KvError
from kvstore.operations.consistency.comparison import NOBODY, dissenting_members
from kvstore.pb.peer_pb2 import MemberHash
from kvstore.pb.rpc_pb2 import HashKVRequest
from kvstore.store.data.witnesses import Witnesses
from kvstore.store.membership.leader_calls import HASH_KV, LeaderCalls, parse_request, query
from kvstore.store.membership.member_views import query_members
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.members import MemberRecord
from kvstore.store.state.mvcc.hash import corrupt_key, hash_kv
from kvstore.store.state.mvcc.history.erasing import comparable_view
from kvstore.store.state.mvcc.store import StoreCorrupt

log = structlog.get_logger(__name__)

START_SECONDS: Final = 60.0  # timeout for peers' responses at startup; the member does not serve meanwhile
_CURRENT_REVISION: Final = 0  # as the revision to hash

_CORRUPT_ADVICE: Final = "Start it with --repair-from-peers: it will copy its peers' data and keep its own log"
_DISPUTED_ADVICE: Final = (
    "No majority of the members agrees, so this may be the only correct copy. Start the members that are down, or "
    "start this one without the initial corruption check and run `kvctl check`"
)


class StoreDisputed(StoreCorrupt):
    """The store differs from another member's, and it is unknown which of them is correct."""


@final
class StoreHashes:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers, witnesses: Witnesses) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._witnesses = witnesses
        self._hashing = asyncio.Lock()  # only one hash is computed at a time
        calls.methods[HASH_KV] = self.serve_hash_kv

    # Comparing

    async def check_at_start(self) -> None:
        """Compare this member with the peers that respond in time. Raises StoreCorrupt if it must not serve."""
        try:
            own = await self._hash_locally(_CURRENT_REVISION)
        except KvError as error:
            raise self._corruption_error("its rows are inconsistent") from error

        responses = await self._query_others(own.hash_revision)
        hashes = _comparable_hashes(own, responses)
        log.info("compared the store with other members", revision=own.hash_revision, members=len(hashes))
        own_id = self._replica.member_id
        all_hashes = hashes | {own_id: own.hash}
        copies = await self._witnesses.copies_if_disputed(all_hashes)
        corrupt = dissenting_members(all_hashes, await self._newest_members(list(hashes)), copies)
        dissenters = [self._peers.name_of(member) for member, value in hashes.items() if value != own.hash]
        difference = f"at revision {own.hash_revision} it differs from that of {', '.join(sorted(dissenters))}"
        if own_id in corrupt:
            raise self._corruption_error(difference)
        if NOBODY in corrupt:
            raise StoreDisputed(self._describe(difference, _DISPUTED_ADVICE))

    async def _newest_members(self, members: list[int]) -> list[MemberRecord]:
        """Return the members that the most advanced member knows. This member's stop may have moved its vote."""
        views = await query_members(self._calls, self._peers, members)
        known = [self._peers.view(), *(view for view in views.values() if view is not None)]
        newest = max(known, key=lambda view: view.index)
        return [MemberRecord.of(row.member) for row in newest.members]

    def _corruption_error(self, what: str) -> StoreCorrupt:
        return StoreCorrupt(self._describe(what, _CORRUPT_ADVICE))

    def _describe(self, what: str, advice: str) -> str:
        return f"found data inconsistency with peers: the store in {self._replica.store.engine.path}: {what}. {advice}"

    # Hashing

    async def serve_hash_kv(self, request: bytes) -> bytes:
        """Serve the RPC HashKV. Raises KvError: CORRUPT if this member's store is inconsistent."""
        revision = parse_request(HashKVRequest, request).revision
        if revision > self._replica.store.current_revision:
            await self._replica.linearizable()  # catch up with the caller, which has applied that revision
        return (await self._hash_locally(revision)).SerializeToString()

    async def _hash_locally(self, revision: int) -> MemberHash:
        async with self._hashing:
            with await comparable_view(self._replica.store) as view:
                key = await corrupt_key(view)
                if key is not None:
                    log.error(
                        "the store is internally inconsistent", key_bytes=len(key), revision=view.current_revision
                    )
                    raise CORRUPT.fresh()
                with HASHES_BY_REVISION.time():
                    value, compact_revision, hash_revision = await hash_kv(view, revision)
                return MemberHash(
                    header=self._replica.header_message(view.current_revision),
                    hash=value,
                    compact_revision=compact_revision,
                    hash_revision=hash_revision,
                    erasures=view.erasures,
                )

    async def _query_others(self, revision: int) -> dict[int, MemberHash | KvError]:
        members = [member.id for member in self._peers.table() if member.id != self._replica.member_id]
        request = HashKVRequest(revision=revision).SerializeToString()
        queries = [query(self._calls.ask, member, HASH_KV, request, START_SECONDS, MemberHash) for member in members]
        return dict(zip(members, await asyncio.gather(*queries), strict=True))


def _comparable_hashes(own: MemberHash, responses: dict[int, MemberHash | KvError]) -> dict[int, int]:
    """Return the hashes that have the same revision, compact revision and number of erasures as `own`."""
    hashes = {}
    for member, response in responses.items():
        if isinstance(response, MemberHash) and _scope(response) == _scope(own):
            hashes[member] = response.hash
    return hashes


def _scope(member_hash: MemberHash) -> tuple[int, int, int]:
    return member_hash.hash_revision, member_hash.compact_revision, member_hash.erasures
