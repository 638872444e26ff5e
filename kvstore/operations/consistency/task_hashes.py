"""Hashes tasks, TTLs, quotas, users, roles and leases for corruption checks, since HashKV covers only keys.

Tasks have no revisions, so a revision cannot name the moment at which all members hash. Instead the comparing member
proposes a *mark*, a log entry with a random id, and each member hashes its state immediately after that entry.

The hash also covers the revision at the mark. Wrong data can make a txn take its other branch, and members whose
revisions have drifted apart may be unable to hash their keys at the same one.
"""

import asyncio
import secrets
from collections.abc import Collection
from struct import Struct
from typing import Final, final
from zlib import crc32

from kvstore.common import levels
from kvstore.errors import TIMEOUT, KvError
from kvstore.pb.tasks_pb2 import TaskCommand, TasksMark
from kvstore.store.membership.leader_calls import HASH_TASKS, LeaderCalls
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.store import ReadView

RESPONSE_SECONDS: Final = 600.0  # a member may need this long to read all of its tasks
_CHUNK: Final = 128
_MARK: Final = Struct(">Q")
_HASH: Final = Struct(">I")
_KINDS: Final = (schema.TASK, schema.RECEIPT, schema.QUOTA, schema.TTL, schema.DEADLINE)


async def hash_tasks(view: ReadView, level: int = levels.FLOOR) -> int:
    """Return the hash that all members compute at this feature level."""
    covers_all = level >= levels.WRONG_COPIES
    checksum = crc32(schema.pack_u64(view.current_revision)) if covers_all else 0
    budget = view.background_budget()
    for kind in (*_KINDS, schema.AUTH, schema.LEASE) if covers_all else _KINDS:
        scan = view.scan(kind, schema.after(kind))
        while rows := scan.rows(_CHUNK):
            for row, content in rows:
                checksum = crc32(content, crc32(row, checksum))
            await budget.pause_if_spent()
    return checksum


@final
class TaskHashes:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        # The asyncio task that hashes the state at the newest mark, keyed by the mark's id.
        self._hashing: dict[int, asyncio.Task[int]] = {}
        calls.methods[HASH_TASKS] = self._answer

    def marked(self, mark: int) -> None:
        """Start hashing the state, because the entry with this mark has just been applied."""
        for task in self._hashing.values():
            task.cancel()
        self._hashing = {}
        if self._peers.may_be_corrupt:  # it is replaying its log, or a read may end the process as it did before
            return
        view = self._replica.store.view()
        hashing = asyncio.get_running_loop().create_task(hash_tasks(view, self._replica.store.feature_level))
        hashing.add_done_callback(lambda _: view.close())  # runs even if the task is cancelled before it starts
        self._hashing = {mark: hashing}

    async def _answer(self, request: bytes) -> bytes:
        await self._replica.linearizable()  # wait until this member has applied the mark's log entry
        [mark] = _MARK.unpack(request)
        return _HASH.pack(await self.own(mark))

    async def own(self, mark: int) -> int:
        """Return this member's hash as of the log entry `mark`. Raises KvError if a newer mark has been applied."""
        hashing = self._hashing.get(mark)
        if hashing is not None:
            await asyncio.wait([hashing])  # unlike `await hashing`, this does not raise if the task is cancelled
        if hashing is None or hashing.cancelled():
            raise TIMEOUT.fresh()
        return hashing.result()

    async def compare(self, members: Collection[int]) -> dict[int, int]:
        """Return the hash of this member, and of each of these members that responds. Raises KvError."""
        mark = secrets.randbits(64)
        await self._replica.propose_one(Op.TASK, TaskCommand(mark=TasksMark(id=mark)).SerializeToString())
        own = await self.own(mark)

        members = sorted(set(members) - {self._replica.member_id})
        hashes = await asyncio.gather(*[self._ask(member, mark) for member in members])
        by_member = dict(zip(members, hashes, strict=True)) | {self._replica.member_id: own}
        return {member: value for member, value in by_member.items() if value is not None}

    async def _ask(self, member: int, mark: int) -> int | None:
        try:
            answer = await self._calls.ask(member, HASH_TASKS, _MARK.pack(mark), RESPONSE_SECONDS)
        except KvError:
            return None
        [checksum] = _HASH.unpack(answer)
        return int(checksum)
