"""Moves messages from the history into the queue of one consumer group: reads them, and proposes them in batches.

Each proposal adds a batch and advances the group's offset. A batch may be proposed twice, if two members believe that
they lead or a response was lost. Apply accepts only one batch from each offset.

The group's *dispatcher* (dispatch.py) runs on the leader, and decides when to read and propose. It may *defer* a slow
key, which then gets an offset of its own, so that the group can go ahead without it.

An offset is a `Place`. `row_after(offset)` is the row of the history at which reading continues, and offsets are
compared by these rows.
"""

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from typing import Final, NamedTuple, final

from kvstore.common.key_ranges import range_bounds
from kvstore.pb.history_pb2 import Place
from kvstore.pb.tasks_pb2 import DeferredKey, DeferredKeys, Subscription, TaskCommand, TasksFeed
from kvstore.queues.services.topics.backpressure import Backpressure
from kvstore.queues.services.topics.messages import (
    KEY_BYTES_MAX,
    KeyRange,
    Message,
    select_messages,
)
from kvstore.queues.state.tasks.ledger.index import TASK_BYTES
from kvstore.queues.state.tasks.tables.consumer_groups import OFFSET_ADVANCED
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.topics.gaps import row_after
from kvstore.store.replica import Replica
from kvstore.store.space.quota import Quota
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.history.log import events_of

SMALL_BATCH: Final = 10  # maximum number of messages in a batch while the store is nearly full


class _Version(NamedTuple):
    """The fields of a subscription by which its dispatcher notices that something else has changed it."""

    id: int  # changes with the definition, and with a seek
    gaps: int  # counts how often unread messages were pruned
    deferrals: int  # counts the updates of the deferred keys


@final
class Feed:
    """Reads and proposes for one dispatcher, which must hold `offsets_lock` while it calls `propose`."""

    def __init__(
        self,
        replica: Replica,
        tasks: Tasks,
        quota: Quota,
        queue_name: str,
        subscription: Subscription,
        read_slots: asyncio.Semaphore,
        *,
        full_batch: int,
    ) -> None:
        self._replica = replica
        self._queue_name = queue_name
        self._read_slots = read_slots
        self.subscription = subscription  # a reference into the ledger, so apply keeps it up to date
        self._expected_version = _Version(subscription.id, subscription.gaps, subscription.deferrals)
        self.key_range: KeyRange = range_bounds(subscription.key, subscription.range_end)

        self.offsets_lock = asyncio.Lock()  # offsets and deferred keys are changed only under this lock
        self.full_batch = full_batch  # the number of messages in a batch while the store has room
        batch_bytes_max = full_batch * (TASK_BYTES + KEY_BYTES_MAX)
        self.backpressure = Backpressure(replica, tasks, quota, queue_name, subscription.name, batch_bytes_max)

    def batch_size_max(self) -> int:
        if self.backpressure.is_store_nearly_full():
            return min(SMALL_BATCH, self.full_batch)
        return self.full_batch

    async def read(
        self, key_range: KeyRange, offset: Place, start_row: bytes, end_row: bytes, *, is_urgent: bool = False
    ) -> tuple[list[Message], bytes]:
        """Read the first chunk of the rows [start_row, end_row). Return its messages, and the row at which to continue.

        key_range: `self.key_range`, or the part of it in which a deferred key lies.
        offset: that of the group or of the deferred key. Rows up to it are skipped, unless its revision is 0 (unset).
        is_urgent: read without first giving other tasks a turn.
        """
        async with self._read_slots:
            if not is_urgent:
                await asyncio.sleep(0)  # yield, so that the subscriptions do not all read in one turn of the loop
            if offset.revision:  # retention may have moved the offset, and pruned the revisions before it
                start_row = max(start_row, row_after(offset))
            async with aclosing(events_of(self._replica.store, *key_range, start_row, end_row)) as chunks:
                events = await anext(chunks, None)
                if events is None:
                    return [], end_row
                last_row, _ = events[-1]
                next_row = last_row + b"\0"
                return select_messages(self.subscription, self._queue_name, events), next_row

    async def propose(
        self, new_offset: Place, messages: Sequence[Message] = (), deferred_keys: Sequence[DeferredKey] | None = None
    ) -> None:
        """Propose messages and the group's new offset. After a KvError, the proposal may still be applied.

        deferred_keys: if given, replaces the list of deferred keys and their offsets.
        """
        subscription = self.subscription
        self.check_version()
        old_offset = subscription.place
        # Apply refuses the command unless `id`, `after` and `deferrals` still match the subscription.
        command = TasksFeed(
            queue=self._queue_name,
            id=subscription.id,
            after=old_offset,
            place=max(new_offset, old_offset, key=row_after),  # retention may have moved the offset further
            changes=messages,
            deferrals=subscription.deferrals,  # the version number of the list of deferred keys
            deferred=None if deferred_keys is None else DeferredKeys(keys=deferred_keys),
        )
        await self._replica.propose_one(Op.TASK, TaskCommand(feed=command).SerializeToString())
        if deferred_keys is not None:  # apply has counted this dispatcher's own update
            self._expected_version = self._expected_version._replace(deferrals=command.deferrals + 1)

    def check_version(self) -> None:
        """Raise KvError if a seek, a gap or an earlier dispatcher's late proposal has changed the subscription."""
        subscription = self.subscription
        if self._expected_version != (subscription.id, subscription.gaps, subscription.deferrals):
            raise OFFSET_ADVANCED.fresh()
