"""Commits an ordered subscription's offset exactly once, together with the program's writes and tasks.

    if    the lock is held, the stored offset is unchanged, and the program's comparisons hold
    then  store the new offset, apply the writes, and submit the tasks

A request that got no response may still arrive after its retry. Comparing the stored offset lets only one of the two
succeed. So a failed transaction proves nothing: the offset is reloaded to see whether an earlier try has moved it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, final

from kvstore.client import txn
from kvstore.client.calls.kept_keys import keeping_keys
from kvstore.client.errors import ClientError, RateLimited, Unavailable
from kvstore.client.task_ids import warn_if_reused
from kvstore.client.tasks import TaskCalls
from kvstore.client.topics.failures import ALREADY_DONE, count_and_log_failure
from kvstore.client.topics.ordered.stored_offset import NO_OFFSET, StoredOffset
from kvstore.client.topics.session import SubscriptionSession
from kvstore.common.queues.offsets import Offset, encode_offset
from kvstore.pb.rpc_pb2 import Compare
from kvstore.pb.tasks_pb2 import Task

RETRY_SECONDS: Final = 0.2


@final
class Committer:
    """Moves the offset forward, one commit at a time."""

    def __init__(
        self,
        session: SubscriptionSession,
        task_calls: TaskCalls,
        name: str,
        stored: StoredOffset,
        *,
        compare_lock_held: Callable[[], Compare],
        reload_offset: Callable[[], Awaitable[None]],
    ) -> None:
        """reload_offset: updates `stored`. It raises SessionExpired if another subscriber has taken over."""
        self._client = session.client
        self._task_calls = task_calls
        self._name = name
        self._stored = stored
        self._compare_lock_held = compare_lock_held
        self._reload_offset = reload_offset
        # The newest offset that was sent, and the writes of each `advance` to it that has committed, or still may.
        self._last_offset = NO_OFFSET
        self._candidates: list[list[txn.Operation]] = []
        self._commit_mutex = asyncio.Lock()  # serializes commits, since each one compares the previous offset

    async def advance(
        self,
        offset: Offset,
        operations: Sequence[txn.AnyRequest] = (),
        compares: Sequence[Compare] = (),
        tasks: Sequence[Task] = (),
    ) -> bool:
        """Commit an offset with the writes. Returns False if a comparison fails or the lock is lost."""
        async with self._commit_mutex:
            writes: list[txn.Operation] = [*operations, *tasks]
            if offset > self._stored.offset:
                if offset != self._last_offset:
                    self._last_offset = offset
                    self._candidates = []
                self._candidates.append(writes)
                try:
                    is_committed = await self._commit_with_retries(offset, operations, compares, tasks)
                except ClientError:
                    self._candidates.pop()
                    raise
                if not is_committed:
                    self._candidates.pop()
                    return False
            elif writes and offset < self._stored.offset:
                revision, _ = offset
                raise ValueError(f"subscription offset has already advanced past the change at revision {revision}")

            if writes and not self._has_committed(offset, writes):
                if self._candidates[1:] and self._candidates[-1] is writes:
                    self._candidates.pop()
                raise ValueError(ALREADY_DONE)
            return True

    def _has_committed(self, offset: Offset, writes: list[txn.Operation]) -> bool:
        """Return whether the request that has stored `offset` had these writes. A cancelled `advance` may have won."""
        return offset == self._last_offset and all(candidate == writes for candidate in self._candidates)

    async def _commit_with_retries(
        self, offset: Offset, operations: Sequence[txn.AnyRequest], compares: Sequence[Compare], tasks: Sequence[Task]
    ) -> bool:
        try_commit = keeping_keys(partial(self._try_commit, offset, operations, compares, tasks))
        failures = 0
        while self._stored.offset < offset:
            self._stored.last_sent = offset  # if the response is lost, this tells our commit from a rival's
            try:
                has_moved = await try_commit()
                if not has_moved:
                    return False
            except RateLimited as error:
                failures = count_and_log_failure(failures, self._name, error)
                await asyncio.sleep(error.retry_after)
            except ClientError as error:
                if not (error.outcome_unknown or isinstance(error, Unavailable)):
                    raise
                failures = count_and_log_failure(failures, self._name, error)
                await asyncio.sleep(RETRY_SECONDS)
                await self._reload_offset()  # ends the loop if the commit was applied after all
        return True

    async def _try_commit(
        self, offset: Offset, operations: Sequence[txn.AnyRequest], compares: Sequence[Compare], tasks: Sequence[Task]
    ) -> bool:
        """Store the offset, unless an earlier request has already done so. Returns whether the offset has moved."""
        offset_before = self._stored.offset
        value = encode_offset(offset)
        when = [self._compare_lock_held(), self._stored.compare_unchanged(), *compares]
        then = [txn.put(self._stored.key, value), *operations]
        if not tasks:
            result = await self._client.txn(when, then)
            await self._update_or_reload_offset(offset, value, result.succeeded)
            return self._stored.offset != offset_before

        submitted = await self._task_calls.submit(tasks, txn.txn(when, then))
        succeeded = submitted.txn is not None and submitted.txn.succeeded
        if submitted.duplicates and not succeeded:
            # Some of the tasks exist. If an earlier try of this commit has created them, the offset has moved too.
            await self._reload_offset()
            if self._stored.offset != offset_before:
                return True
            # Unrelated tasks have the same ids. Unlike `submit`, `Client.txn` skips such duplicates, and warns of them.
            succeeded = (await self._client.txn(when, [*then, *tasks])).succeeded
        else:
            warn_if_reused(task for task in tasks if task.id in submitted.duplicates)

        await self._update_or_reload_offset(offset, value, succeeded)
        return self._stored.offset != offset_before

    async def _update_or_reload_offset(self, offset: Offset, value: bytes, succeeded: bool) -> None:
        if succeeded:
            self._stored.update(offset, value)
            del self._candidates[:-1]  # earlier requests compare the previous offset, so they cannot succeed
        else:
            self._stored.last_sent = None
            await self._reload_offset()  # an earlier try may have moved the offset
