"""Corruption checks: acts on a member whose data differs from the others', at its start or while it serves.

A member that the leader finds to be wrong (periodic_check.py) gets a CORRUPT alarm, which isolates it (isolation.py).
With --repair-from-peers, it also restarts with a copy of a healthy member's state (data/repair.py). If no data counts
as correct, the alarm names member 0, and a repair needs the operator to name the source.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, final

import structlog

from kvstore.common import levels
from kvstore.common.headroom import require_disk
from kvstore.errors import Code, KvError
from kvstore.operations.consistency.comparison import NOBODY, Comparison
from kvstore.operations.consistency.isolation import run_isolation
from kvstore.operations.consistency.periodic_check import PeriodicCheck
from kvstore.operations.consistency.store_hashes import StoreDisputed, StoreHashes
from kvstore.operations.consistency.task_hashes import TaskHashes
from kvstore.pb.peer_pb2 import RepairRequest
from kvstore.pb.rpc_pb2 import AlarmType
from kvstore.store.data.repair import HASH_SECONDS, finish_repair, is_repaired, majority_with_same_hash, named_source
from kvstore.store.data.repair import mark as mark_corrupt
from kvstore.store.data.witnesses import Witnesses
from kvstore.store.membership.leader_calls import REPAIR, LeaderCalls
from kvstore.store.membership.member_views import query_members
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.space.alarms import Alarms
from kvstore.store.state.cluster.alarms import corrupt_members
from kvstore.store.state.mvcc.store import StoreCorrupt

log = structlog.get_logger(__name__)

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
        witnesses = Witnesses(replica, calls)
        self.comparison = Comparison(replica, calls, peers, witnesses)  # finds the individual keys that differ
        self._store_hashes = StoreHashes(replica, calls, peers, witnesses)
        self.periodic = PeriodicCheck(
            replica, peers, alarms, self.comparison, self.task_hashes, witnesses, self._on_corrupt
        )
        self.damaged = asyncio.Event()  # set when this member must stop, and restart with another member's state
        calls.methods[REPAIR] = self._serve_repair

    async def start(self, spawn: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        """Start the checks that the settings ask for. Raises StoreCorrupt when this member must not serve."""
        config = self._replica.config
        spawn(run_isolation(self._replica, self._peers, self._alarms))
        was_repaired = is_repaired(config.data_dir)
        # The copy that an operator has chosen may be outvoted until the other members are repaired too.
        is_chosen = was_repaired and named_source(config.data_dir)
        if (config.initial_corrupt_check or was_repaired) and not is_chosen:
            await self._check_at_start(may_repair=config.repair_from_peers and not was_repaired)

        if was_repaired:
            log.info("this member is repaired")
            finish_repair(config.data_dir)
            spawn(self._disarm())
        if config.corrupt_check_time or config.compact_hash_check:
            spawn(self.periodic.run())

    @property
    def _alarms_isolate(self) -> bool:
        """Whether an alarm stops only the member that it names. Otherwise it stops all writes."""
        return self._replica.store.feature_level >= levels.WRONG_COPIES

    async def _check_at_start(self, may_repair: bool) -> None:
        try:
            await self._store_hashes.check_at_start()
        except StoreDisputed:
            if not self._alarms_isolate:
                raise
            await self._on_corrupt(NOBODY)
        except StoreCorrupt as error:
            if not may_repair:
                raise
            self._stop_for_repair(str(error))
            await asyncio.get_running_loop().create_future()  # block until this member stops, so it never serves

    async def answer(self, request: bytes) -> bytes:
        """Answer an encoded HashKVRequest as this member would for a peer. Raises KvError."""
        return await self._store_hashes.serve_hash_kv(request)

    async def _on_corrupt(self, member: int) -> None:
        if member == NOBODY:
            log.error("the members' data differs, and no majority agrees; run `kvctl check`")
            await self._raise_alarm(NOBODY)
            return

        name = self._peers.name_of(member)
        log.error("member is corrupt", member=name)
        may_repair = self._replica.config.repair_from_peers
        if self._alarms_isolate or not may_repair:
            await self._raise_alarm(member)
        if may_repair:
            try:
                await self.repair(RepairRequest(member=member, reason="a corruption check found it corrupt"))
            except KvError as error:
                log.error("member cannot be repaired", member=name, reason=error.message)
                await self._raise_alarm(member)

    async def _raise_alarm(self, member: int) -> None:
        is_done = asyncio.Event()
        self._alarms.raise_alarm(AlarmType.CORRUPT, member, is_done.set)
        await is_done.wait()

    # Repair

    async def repair(self, request: RepairRequest) -> None:
        """Tell a member to replace its state with a copy from a healthy member (data/repair.py). Raises KvError."""
        if request.source and self._replica.store.feature_level < levels.WRONG_COPIES:  # 0.7 would ignore the source
            raise KvError(Code.FAILED_PRECONDITION, "kvstore: naming a source needs `kvctl feature-level --raise`")
        if request.member == self._replica.member_id:
            await self._serve_repair(request.SerializeToString())
        else:
            await self._calls.ask(request.member, REPAIR, request.SerializeToString(), HASH_SECONDS)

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
            if request.source:
                await self._check_source(request.source)
            else:
                # This raises unless a majority has the same data. The repair chooses its sources when it starts.
                await majority_with_same_hash(self._calls.ask, self._peers.table(), self._replica.member_id)
            self._stop_for_repair(request.reason, request.source)
        return b""

    async def _check_source(self, source: int) -> None:
        """Raise KvError unless this member can copy the state of the member that an operator has named."""
        if source == self._replica.member_id or self._peers.row(source) is None:
            problem = "is not another member"
        elif source in corrupt_members(self._replica.store):
            problem = "has a CORRUPT alarm; if its data is right all the same, run `kvctl alarm disarm` first"
        elif (view := (await query_members(self._calls, self._peers, [source]))[source]) is None:
            problem = "does not respond"
        elif view.is_suspect:
            problem = "is starting, or has failed to read its store"
        else:
            return
        raise KvError(Code.FAILED_PRECONDITION, f"kvstore: the source {self._peers.name_of(source)} {problem}")

    def _stop_for_repair(self, reason: str, source: int = 0) -> None:
        mark_corrupt(self._replica.config.data_dir, reason, self._peers.table(), source=source)
        self.damaged.set()

    async def _disarm(self) -> None:
        """Disarm this member's CORRUPT alarm after its repair."""
        while self._replica.member_id in corrupt_members(self._replica.store):
            try:
                await self._alarms.disarm_corrupt(self._replica.member_id)
            except KvError as error:
                log.warning("could not disarm this member's alarm yet", reason=error.message)
                await asyncio.sleep(RETRY_SECONDS)
