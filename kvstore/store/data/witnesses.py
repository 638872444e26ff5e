"""Decides which data is correct when members differ.

Data is correct if the *witnesses* that have it are a majority of the voters and a majority of all members. The voters
alone are not enough, since any restart can move a vote. Nor are the learners, which may be many and short-lived.

A member that has built its state from the log is a witness. One that has installed a snapshot only repeats what its
source has. So its *copy* is no witness until a comparison confirms it (operations/consistency/periodic_check.py), or
unless an operator has named the source. It still counts as a member, or a single witness could outvote all others.

A copy is known by the index of its snapshot, and DATA/confirmed holds that of the last confirmed one.
"""

import asyncio
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, final

from kvstore.common import levels
from kvstore.common.fsync import replace_durably
from kvstore.errors import Code, KvError
from kvstore.pb.peer_pb2 import StateCopy
from kvstore.store.data.folders import StateFolders
from kvstore.store.data.layout import CONFIRMED_FILE
from kvstore.store.membership.leader_calls import CONFIRM_COPY, Ask, LeaderCalls, parse_request, query
from kvstore.store.replica import Replica
from kvstore.store.state.cluster.members import MemberRecord
from kvstore.store.state.mvcc.slices import in_thread

RESPONSE_SECONDS: Final = 10.0
_NO_COPY: Final = 0


def is_majority(witnesses: Collection[int], members: list[MemberRecord]) -> bool:
    """Whether the data of these witnesses counts as correct. `members` has all members of the cluster."""
    voters = [member for member in members if not member.is_learner]
    return all(
        sum(member.id in witnesses for member in electorate) > len(electorate) // 2 for electorate in (voters, members)
    )


def correct_group(hashes: Mapping[int, object], members: list[MemberRecord], copies: Collection[int]) -> set[int]:
    """Return the members whose hash counts as correct. There may be none. The `copies` are no witnesses."""
    for value in hashes.values():
        agreeing = {member for member in hashes if hashes[member] == value}
        if is_majority(agreeing.difference(copies), members):
            return agreeing
    return set()


def unconfirmed_copy(data_dir: Path) -> int:
    """Return the index of the snapshot that the state came from, or 0 if the member is a witness."""
    folders = StateFolders(data_dir)
    folders.open_current()
    with suppress(FileNotFoundError):
        if (data_dir / CONFIRMED_FILE).read_bytes() == b"%d\n" % folders.installed_index:
            return _NO_COPY
    return folders.installed_index


def confirm_copy(data_dir: Path, index: int) -> None:
    replace_durably(data_dir / CONFIRMED_FILE, f"{index}\n")


async def query_copies(ask: Ask, members: Iterable[int]) -> dict[int, int]:
    """Return those members that are no witnesses, each with the index of its copy, or with 0 if it does not respond."""
    members = sorted(members)
    queries = [query(ask, member, CONFIRM_COPY, b"", RESPONSE_SECONDS, StateCopy) for member in members]
    copies = {}
    for member, response in zip(members, await asyncio.gather(*queries), strict=True):
        if isinstance(response, KvError):
            if response.code is not Code.UNIMPLEMENTED:  # in release 0.7, every member is a witness
                copies[member] = _NO_COPY
        elif response.index:
            copies[member] = response.index
    return copies


@final
class Witnesses:
    """Both sides of the RPC ConfirmCopy, on a running member."""

    def __init__(self, replica: Replica, calls: LeaderCalls) -> None:
        self._replica = replica
        self._calls = calls
        calls.methods[CONFIRM_COPY] = self._serve

    async def copies(self, members: Iterable[int]) -> dict[int, int]:
        """Like `query_copies`, but this member may be among the members."""
        return await query_copies(self._ask, members)

    async def copies_if_disputed(self, hashes: Mapping[int, int]) -> Collection[int]:
        """Return the members whose hashes must not outvote others. Call it after they have hashed."""
        return await self.copies(hashes) if len(set(hashes.values())) > 1 else ()

    async def confirm(self, member: int, index: int) -> None:
        """Make a member a witness, unless it has installed another snapshot since. Raises KvError."""
        await self._ask(member, CONFIRM_COPY, StateCopy(index=index).SerializeToString(), RESPONSE_SECONDS)

    async def _ask(self, member: int, method: str, request: bytes, timeout: float) -> bytes:
        if member == self._replica.member_id:
            return await self._serve(request)
        return await self._calls.ask(member, method, request, timeout)

    async def _serve(self, raw: bytes) -> bytes:
        confirmed = parse_request(StateCopy, raw).index
        if self._replica.store.feature_level < levels.WRONG_COPIES:  # no comparison runs by default to confirm a copy
            return b""
        data_dir = self._replica.config.data_dir
        try:
            if confirmed and confirmed == unconfirmed_copy(data_dir):
                await in_thread(lambda: confirm_copy(data_dir, confirmed))
            return StateCopy(index=unconfirmed_copy(data_dir)).SerializeToString()
        except OSError as error:
            raise KvError(Code.ABORTED, f"kvstore: cannot access {CONFIRMED_FILE}: {error.strerror}") from error
