"""Corruption checks: verifies that all members hold the same data, at startup and periodically on the leader.

The members are compared by a hash of their keys (store_hashes.py) and one of their tasks (task_hashes.py). A member
that differs from the majority gets a CORRUPT alarm. With --repair-from-peers, it restarts with a copy of a healthy
member's state instead (data/repair.py). Without a majority the corrupt member is unknown, and the alarm names member 0.

The data that a majority of the voters holds counts as correct, if at least two members have it. Learners cannot outvote
the voters. A repaired member keeps its Raft log and its vote.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, final

import structlog

from kvstore.common.room import require_disk
from kvstore.errors import KvError
from kvstore.mvcc.store import StoreCorrupt
from kvstore.pb.peer_pb2 import RepairRequest
from kvstore.pb.rpc_pb2 import AlarmMember, AlarmRequest, AlarmType
from kvstore.server.data.repair import NO_MAJORITY, finish_repair, is_repaired, majority_with_same_hash
from kvstore.server.data.repair import mark as mark_corrupt
from kvstore.server.maintenance.alarms import Alarms
from kvstore.server.maintenance.comparison import NOBODY, Comparison, dissenting_members
from kvstore.server.maintenance.store_hashes import RESPONSE_SECONDS, StoreDisputed, StoreHashes
from kvstore.server.maintenance.task_hashes import TaskHashes
from kvstore.server.members.leader_calls import REPAIR, LeaderCalls
from kvstore.server.members.peers import Peers
from kvstore.server.replica import Replica

log = structlog.get_logger(__name__)

KEY_BYTES: Final = 100  # keys are truncated to this length in the log
RETRY_SECONDS: Final = 1.0


@final
class CorruptionMonitor:
    """Compares this member's data with that of its peers, and raises alarms or starts repairs."""

    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers, alarms: Alarms) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self._alarms = alarms
        self.task_hashes = TaskHashes(replica, calls, peers)
        self.comparison = Comparison(replica, calls, peers)  # finds the individual keys that differ
        self._store_hashes = StoreHashes(replica, calls, peers)
        self._compared_compact_revision = 0
        self.damaged = asyncio.Event()  # set when this member must stop, and restart with another member's state
        calls.methods[REPAIR] = self._serve_repair

    async def start(self, spawn: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        """Start the checks that the settings ask for. Raises StoreCorrupt when this member must not serve."""
        config = self._replica.config
        was_repaired = is_repaired(config.data_dir)
        if config.initial_corrupt_check or was_repaired:
            await self._check_at_start(may_repair=config.repair_from_peers and not was_repaired)

        if was_repaired:
            log.info("this member is repaired: its state matches its peers")
            finish_repair(config.data_dir)
            spawn(self._disarm())

        if config.corrupt_check_time:
            spawn(self._compare_periodically(config.corrupt_check_time, is_due=lambda: True))
        if config.compact_hash_check:
            spawn(self._compare_periodically(config.compact_hash_check_time, is_due=self._was_compacted))

    async def _check_at_start(self, may_repair: bool) -> None:
        try:
            await self._store_hashes.check_at_start()
        except StoreCorrupt as error:
            if not may_repair or isinstance(error, StoreDisputed):
                raise
            self._stop_for_repair(str(error))
            await asyncio.get_running_loop().create_future()  # block until this member stops, so it never serves

    async def answer(self, request: bytes) -> bytes:
        """Answer an encoded HashKVRequest as this member would for a peer. Raises KvError."""
        return await self._store_hashes.serve_hash_kv(request)

    # While the member serves

    async def _compare_periodically(self, seconds: float, is_due: Callable[[], bool]) -> None:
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
        self._compared_compact_revision = self._replica.store.compact_revision
        try:
            corrupt = await self._store_hashes.find_corrupt_members()
        except KvError as error:
            log.info("could not compare the members", reason=error.message)
            return

        task_hashes = await self.task_hashes.compare()
        corrupt |= dissenting_members(task_hashes, self._peers.voters())
        if not corrupt:
            return
        if self._replica.config.repair_from_peers:
            await self._repair_members(sorted(corrupt))
        else:
            await self._raise_alarms(sorted(corrupt))

    async def _raise_alarms(self, members: list[int]) -> None:
        for member in members:
            log.error("member is corrupt", member=self._name(member))
            self._alarms.raise_alarm(AlarmType.CORRUPT, member)
        await self._log_differing_keys()  # last, because the alarms must not wait for this slow search

    async def _repair_members(self, members: list[int]) -> None:
        for member in members:
            log.error("member is corrupt", member=self._name(member))
        await self._log_differing_keys()  # first, because a repair destroys the evidence

        for member in members:
            if member == NOBODY:
                self._alarm_unrepairable(member, NO_MAJORITY)
                continue
            try:
                await self.repair(member, "a corruption check found it corrupt")
            except KvError as error:
                self._alarm_unrepairable(member, error)

    def _alarm_unrepairable(self, member: int, error: KvError) -> None:
        log.error("member cannot be repaired", member=self._name(member), reason=error.message)
        self._alarms.raise_alarm(AlarmType.CORRUPT, member)

    async def _log_differing_keys(self) -> None:
        try:
            differing_keys = await self.comparison.run()
        except KvError as error:
            log.warning("could not determine which keys differ", reason=error.message)
            return
        for member, keys in sorted(differing_keys.items()):
            first = [_printable(key[:KEY_BYTES]) for key in keys]
            log.error("keys differ", member=self._name(member), first_keys=first)

    def _name(self, member: int) -> str:
        return "unknown" if member == NOBODY else self._peers.name_of(member)

    # Repair

    async def repair(self, member: int, reason: str) -> None:
        """Tell a member to replace its state with a copy from a healthy member (data/repair.py). Raises KvError."""
        request = RepairRequest(member=member, reason=reason).SerializeToString()
        if member == self._replica.member_id:
            await self._serve_repair(request)
        else:
            await self._calls.ask(member, REPAIR, request, RESPONSE_SECONDS)

    async def _serve_repair(self, raw: bytes) -> bytes:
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
            await majority_with_same_hash(self._calls.ask, self._peers.table(), self._replica.member_id)
            self._stop_for_repair(request.reason)
        return b""

    def _stop_for_repair(self, reason: str) -> None:
        mark_corrupt(self._replica.config.data_dir, reason, self._peers.table())
        self.damaged.set()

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


def _printable(key: bytes) -> str:
    """Return the key as Python writes bytes, without the b'' around it."""
    return ascii(key)[len("b'") : -len("'")]
