"""Serves `kvctl history erase`: proposes an erasure, and collects the progress of all members.

    await eraser.check_room()
    erasure = await eraser.propose(request, who)   # say that its number is 3
    await eraser.progress_of_all()                 # it is complete once every member reports `finished` >= 3

Each member removes the values from its own files (local_erasure.py), and reports on that with the Erased RPC.
"""

import asyncio
from typing import Final, final

from kvstore.auth.table import Identity
from kvstore.errors import MALFORMED, Code, KvError
from kvstore.operations.erasure.local_erasure import LocalErasure
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.history_pb2 import Erasure, ErasureProgress
from kvstore.store.membership.leader_calls import ERASED, LeaderCalls, query
from kvstore.store.membership.peers import Peers
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op

RESPONSE_SECONDS: Final = 1.5
_UNREACHABLE: Final = "unreachable; it erases the values when it is back"


@final
class Eraser:
    def __init__(self, replica: Replica, calls: LeaderCalls, peers: Peers, local: LocalErasure) -> None:
        self._replica = replica
        self._calls = calls
        self._peers = peers
        self.local = local
        calls.methods[ERASED] = self._serve_progress

    @property
    def finished(self) -> int:
        """The number of erasures whose values have been removed from all files of this member."""
        return self.local.finished

    async def check_room(self) -> None:
        """Raises KvError if a member lacks the disk space to rewrite its files."""
        for progress in await self._query_all():
            if progress.no_room:
                raise KvError(Code.RESOURCE_EXHAUSTED, f"{progress.no_room} (on member {progress.name})")

    async def propose(self, erasure: Erasure, who: Identity, tag: bytes = b"") -> Erasure:
        """Propose an erasure, and return it as it was recorded. Raises KvError."""
        command = HistoryCommand(erase=erasure)
        command.erase.time = self._replica.agreed_time()
        raw = command.SerializeToString()
        result = await self._replica.propose_one(Op.HISTORY, raw, who.user, who.revision, tag=tag)
        return Erasure.FromString(result.body)

    async def progress_of_all(self) -> list[ErasureProgress]:
        reports = await self._query_all()
        for progress in reports:
            progress.no_room = ""  # this field is only for `check_possible`
        return reports

    async def _query_all(self) -> list[ErasureProgress]:
        return await asyncio.gather(*[self._query_member(member.id) for member in self._peers.table()])

    async def _query_member(self, member_id: int) -> ErasureProgress:
        if member_id == self._replica.member_id:
            progress = self.local.progress()
        else:
            progress = await self._query_peer(member_id)
        progress.member = member_id
        progress.name = self._peers.name_of(member_id)
        return progress

    async def _query_peer(self, member_id: int) -> ErasureProgress:
        response = await query(self._calls.ask, member_id, ERASED, b"", RESPONSE_SECONDS, ErasureProgress)
        if isinstance(response, KvError):
            return ErasureProgress(problem=response.message if response == MALFORMED else _UNREACHABLE)
        return response

    async def _serve_progress(self, _request: bytes) -> bytes:
        return self.local.progress().SerializeToString()
