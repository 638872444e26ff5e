"""Erasing past values from the history and from all members' files. etcd does not have these calls.

await client.delete("db/password")
erasure = (await client.erase_history("db/password")).erasure
while (await client.erasures()).pending(erasure.number):
    await asyncio.sleep(1)
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import final

from kvstore.client.calls import Calls
from kvstore.client.logs import warn
from kvstore.client.types import Bytes, key_range
from kvstore.pb import history_pb2 as pb


@final
@dataclass(frozen=True, slots=True)
class Erasure:
    """The permanent record of who erased which keys' past values, and when."""

    number: int  # erasures are numbered from 1; 0 in a dry run
    key: bytes
    range_end: bytes  # empty for a single key
    revision: int  # values that were overwritten or deleted up to this revision are erased
    user: str  # empty if authentication was off
    time_ns: int  # Unix time

    @classmethod
    def of(cls, message: pb.Erasure) -> Erasure:
        return cls(message.number, message.key, message.range_end, message.revision, message.user, message.time)


@final
@dataclass(frozen=True, slots=True)
class EraseResult:
    """The result of `Client.erase_history`."""

    erasure: Erasure
    values: int  # the number of past values found in the history
    keys: int  # the number of keys that had those values
    first_keys: tuple[bytes, ...]  # up to ten of these keys
    kept: int  # the number of matching keys that still exist; their current values are kept
    first_kept: tuple[bytes, ...]  # up to ten of these keys
    more: bool  # the range was too large to count, so the numbers are lower bounds


@final
@dataclass(frozen=True, slots=True)
class ErasureProgress:
    """One member's progress in removing erased values from its files."""

    member_id: int
    name: str
    finished: int  # all erasures up to this number are complete in the member's files
    activity: str  # the member's current work on unfinished erasures
    problem: str  # why the member cannot continue: it is unreachable, or lacks disk space


@final
@dataclass(frozen=True, slots=True)
class Erasures:
    """The result of `Client.erasures`."""

    erasures: tuple[Erasure, ...]  # the newest first, at most 100
    members: tuple[ErasureProgress, ...]

    def pending(self, number: int) -> tuple[ErasureProgress, ...]:
        """Return the members whose files may still hold values of the erasure with this number."""
        return tuple(progress for progress in self.members if progress.finished < number)


class ErasureCalls:
    """The part of `Client` that erases past values."""

    _calls: Calls

    async def erase_history(
        self,
        key: Bytes,
        range_end: Bytes | None = None,
        *,
        prefix: bool = False,
        revision: int = 0,
        dry_run: bool = False,
        timeout: float | None = None,
    ) -> EraseResult:
        """Permanently erase the overwritten and deleted values of keys. Requires kvstore, and the root role.

        key, range_end, prefix: the keys, as for `get`. Their current values are not erased, so delete them first.
        revision: erase only values that were overwritten or deleted up to this revision. The default is the newest.
        dry_run: only report what would be erased.

        The call returns once the erasure is committed. `erasures` reports when the members have carried it out.
        """
        if not key:
            raise ValueError("the key or prefix to erase must not be empty")
        first, end = key_range(key, range_end, prefix, from_key=False)
        request = pb.EraseRequest(key=first, range_end=end, revision=revision, dry_run=dry_run)
        send: Callable[..., Awaitable[pb.EraseResponse]]
        if dry_run:
            send = self._calls.read
        elif revision:  # a request with a fixed revision is idempotent
            send = self._calls.repeat
        else:
            send = self._calls.mutate
        response = await send(lambda e: e.history.Erase, request, timeout)

        has_past_values = response.values or response.more
        if response.kept and not has_past_values and not dry_run:
            warn("the erasure found no past values, and keeps current ones; to erase those, delete their keys first")
        return EraseResult(
            Erasure.of(response.erasure),
            response.values,
            response.keys,
            tuple(response.first_keys),
            response.kept,
            tuple(response.first_kept),
            response.more,
        )

    async def erasures(self, *, before: int = 0, timeout: float | None = None) -> Erasures:
        """Return who erased what and when, and each member's progress. Requires kvstore, and the root role.

        before: list the erasures with lower numbers, for pagination. The default is the newest.
        """
        response = await self._calls.read(lambda e: e.history.Erasures, pb.ErasuresRequest(before=before), timeout)
        members = [
            ErasureProgress(progress.member, progress.name, progress.finished, progress.activity, progress.problem)
            for progress in response.members
        ]
        return Erasures(tuple(map(Erasure.of, response.erasures)), tuple(members))
