"""Corruption checks: verifies that all members hold the same data, at startup and periodically on the leader.

    leader: its own hash at revision R --> HashKV(R) of all others --> a CORRUPT alarm for each member that differs
    each member, before it hashes: are its own rows consistent (mvcc/hash.py)?

Only hashes with the same revision, compact revision and number of erasures are compared; a member that differs in one
of these is checked next time. The majority's data is considered correct. Without a majority the corrupt member is
unknown, and the alarm names member 0.

Tasks are hashed differently (task_hashes.py), but judged by the same rule.

A member whose own rows are inconsistent reports itself as corrupt, and gets the alarm without a comparison.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, final

import structlog

from kvstore.common.histogram import HASHES_BY_REVISION
from kvstore.common.room import require_disk
from kvstore.errors import CORRUPT, KvError
from kvstore.mvcc.hash import corrupt_key, hash_kv
from kvstore.mvcc.history.erasing import comparable_view
from kvstore.mvcc.store import StoreCorrupt
from kvstore.pb.peer_pb2 import MemberHash, RepairRequest
from kvstore.pb.rpc_pb2 import AlarmMember, AlarmRequest, AlarmType, HashKVRequest
from kvstore.server.data import repair
from kvstore.server.maintenance.alarms import Alarms
from kvstore.server.maintenance.comparison import NOBODY, Comparison, differing
from kvstore.server.maintenance.task_hashes import TaskHashes
from kvstore.server.members.leader_calls import HASH_KV, REPAIR, LeaderCalls, parse_request, query
from kvstore.server.members.peers import Peers
from kvstore.server.replica import Replica

log = structlog.get_logger(__name__)

RESPONSE_SECONDS: Final = 600.0  # a member may need this long to read all of its data
KEY_BYTES: Final = 100  # keys are truncated to this length in the log
RETRY_SECONDS: Final = 1.0
START_SECONDS: Final = 60.0  # timeout for peers' responses at startup; the member does not serve meanwhile
_CURRENT_REVISION: Final = 0  # as the revision to hash


@final
class Corruption:
    """Compares this member's data with that of its peers, and raises alarms or starts repairs."""

    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers, alarms: Alarms) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._alarms = alarms
        self.tasks = TaskHashes(replica, calls, peers)
        self.comparison = Comparison(replica, calls, peers)
        self._hashing = asyncio.Lock()  # only one hash is computed at a time
        self._compared_compact_revision = 0
        self.damaged = asyncio.Event()  # set when this member must stop, and restart with another member's state
        calls.methods[HASH_KV] = self.answer
        calls.methods[REPAIR] = self._answer_repair

    async def start(self, spawn: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        """Start the checks that the settings ask for. Raises StoreCorrupt when this member must not serve."""
        config = self._replica.config
        was_repaired = repair.is_repaired(config.data_dir)
        if config.initial_corrupt_check or was_repaired:
            try:
                await self.check_at_start()
            except StoreCorrupt as error:
                if was_repaired or not config.repair_from_peers:
                    raise
                repair.mark(config.data_dir, str(error), self._peers.table())
                self.damaged.set()
                await asyncio.get_running_loop().create_future()  # block until this member stops, so it never serves

        if was_repaired:
            log.info("this member is repaired: its state matches its peers")
            repair.settle(config.data_dir)
            spawn(self._disarm())

        if config.corrupt_check_time:
            spawn(self._run(config.corrupt_check_time, is_due=lambda: True))
        if config.compact_hash_check:
            spawn(self._run(config.compact_hash_check_time, is_due=self._was_compacted))

    # On every member

    async def answer(self, request: bytes) -> bytes:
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

    async def _query_others(self, revision: int, timeout: float) -> dict[int, MemberHash | KvError]:
        members = [member.id for member in self._peers.table() if member.id != self._replica.member_id]
        request = HashKVRequest(revision=revision).SerializeToString()
        queries = [query(self._calls.ask, member, HASH_KV, request, timeout, MemberHash) for member in members]
        return dict(zip(members, await asyncio.gather(*queries), strict=True))

    # Repair

    async def repair(self, member: int, reason: str) -> None:
        """Tell a member to replace its state with a copy from a healthy member (data/repair.py). Raises KvError."""
        request = RepairRequest(member=member, reason=reason).SerializeToString()
        if member == self._replica.member_id:
            await self._answer_repair(request)
        else:
            await self._calls.ask(member, REPAIR, request, RESPONSE_SECONDS)

    async def _answer_repair(self, raw: bytes) -> bytes:
        """Serve the RPC Repair: mark this member's state as corrupt, so that it restarts with a healthy copy.

        Raises KvError if the correct state is unknown or the disk has no room for a copy. The member then keeps
        serving.
        """
        request = RepairRequest.FromString(raw)
        if not self.damaged.is_set():
            # Check for disk space first. The copy is stored next to the old state, and the member is down meanwhile.
            engine = self._replica.store.engine
            require_disk("repair this member", engine.path, engine.size_bytes())
            # This call raises unless a majority has the same data. Its result is not used, because the repair chooses
            # the members to copy from when it starts.
            await repair.agreeing(self._calls.ask, self._peers.table(), self._replica.member_id)
            repair.mark(self._replica.config.data_dir, request.reason, self._peers.table())
            self.damaged.set()
        return b""

    async def _disarm(self) -> None:
        """Disarm this member's CORRUPT alarm after its repair."""
        own = AlarmMember(memberID=self._replica.member_id, alarm=AlarmType.CORRUPT)
        request = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=own.memberID, alarm=own.alarm)
        while own in self._alarms.active:
            try:
                await self._alarms.answer(request)
            except KvError as error:
                log.warning("could not disarm this member's alarm yet", reason=error.message)
                await asyncio.sleep(RETRY_SECONDS)

    # At the start

    async def check_at_start(self) -> None:
        """Compare this member with the peers that respond in time. Raises StoreCorrupt if it must not serve."""
        try:
            own = await self._hash_locally(_CURRENT_REVISION)
        except KvError as error:
            raise self._corruption_error("its rows are inconsistent") from error

        responses = await self._query_others(own.hash_revision, START_SECONDS)
        hashes = _comparable(own, responses)
        dissenters = [self._peers.name_of(member) for member, value in hashes.items() if value != own.hash]
        agreeing = 1 + len(hashes) - len(dissenters)  # including this member
        log.info("compared the store with other members", revision=own.hash_revision, members=len(hashes))
        if dissenters and agreeing <= len(self._peers.table()) // 2:
            names = ", ".join(sorted(dissenters))
            raise self._corruption_error(f"at revision {own.hash_revision} it differs from that of {names}")

    def _corruption_error(self, what: str) -> StoreCorrupt:
        return StoreCorrupt(
            f"found data inconsistency with peers: the store in {self._replica.store.engine.path}: {what}. Start it "
            "with --repair-from-peers: it will copy its peers' data and keep its own log"
        )

    # While the member serves

    async def _run(self, seconds: float, is_due: Callable[[], bool]) -> None:
        """While this member is the leader, compare all members every `seconds`."""
        while True:
            await asyncio.sleep(seconds)
            if self._replica.leads and is_due():
                await self.compare()

    def _was_compacted(self) -> bool:
        """Whether the store was compacted since the last comparison."""
        return self._replica.store.compact_revision > self._compared_compact_revision

    async def compare(self) -> None:
        """Compare all members. Each that differs from the majority is repaired, or else gets an alarm."""
        replica = self._replica
        corrupt: set[int] = set()
        revision = replica.store.current_revision
        own = None
        self._compared_compact_revision = replica.store.compact_revision
        try:
            own = await self._hash_locally(revision)
        except KvError as error:
            if error != CORRUPT:
                # The revision was compacted meanwhile.
                log.info("could not compare the members", reason=error.message)
                return
            corrupt.add(replica.member_id)

        responses = await self._query_others(revision, RESPONSE_SECONDS)
        corrupt |= {member for member, response in responses.items() if response == CORRUPT}
        if own is not None:
            hashes = _comparable(own, responses) | {replica.member_id: own.hash}
            corrupt |= differing(hashes, len(self._peers.table()))
            log.info("compared the members", revision=revision, members=len(hashes), corrupt=len(corrupt))

        task_hashes = await self.tasks.compare()
        corrupt |= differing(task_hashes, len(self._peers.table()))
        if corrupt:
            await self._handle_corrupt(sorted(corrupt))

    async def _handle_corrupt(self, members: list[int]) -> None:
        may_repair = self._replica.config.repair_from_peers
        for member in members:
            log.error("member is corrupt", member=self._name(member))
            if not may_repair:
                self._alarms.raise_alarm(AlarmType.CORRUPT, member)
        await self._log_differing_keys()
        if may_repair:
            for member in members:
                await self._repair_or_alarm(member)

    async def _repair_or_alarm(self, member: int) -> None:
        try:
            if member == NOBODY:
                raise repair.NO_MAJORITY.fresh()
            await self.repair(member, "a corruption check found it corrupt")
        except KvError as error:
            log.error("member cannot be repaired", member=self._name(member), reason=error.message)
            self._alarms.raise_alarm(AlarmType.CORRUPT, member)

    async def _log_differing_keys(self) -> None:
        """Log which keys differ."""
        try:
            wrong = await self.comparison.run()
        except KvError as error:
            log.warning("could not determine which keys differ", reason=error.message)
            return
        for member, keys in sorted(wrong.items()):
            first = [_printable(key[:KEY_BYTES]) for key in keys]
            log.error("keys differ", member=self._name(member), first_keys=first)

    def _name(self, member: int) -> str:
        return "unknown" if member == NOBODY else self._peers.name_of(member)


def _printable(key: bytes) -> str:
    """Return the key as Python writes bytes, without the b'' around it."""
    return ascii(key)[len("b'") : -len("'")]


def _comparable(own: MemberHash, responses: dict[int, MemberHash | KvError]) -> dict[int, int]:
    """Return the hashes that have the same revision, compact revision and number of erasures as `own`."""
    hashes = {}
    for member, response in responses.items():
        if isinstance(response, MemberHash) and _scope(response) == _scope(own):
            hashes[member] = response.hash
    return hashes


def _scope(member_hash: MemberHash) -> tuple[int, int, int]:
    return member_hash.hash_revision, member_hash.compact_revision, member_hash.erasures
