"""Gives dead letters and delayed messages copies of their changes, so that they hold back no history.

A copy is made only when its change is due for pruning, so most dead letters never get one. While the store has no room
for it, the dead letter holds the history like an unread message.

state/tasks/tables/message_copies.py stores the copies.
"""

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

from kvstore.common import levels
from kvstore.common.key_ranges import contains, range_bounds
from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.errors import KvError
from kvstore.pb.history_pb2 import Erasure
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.tasks_pb2 import MessageCopy, Subscription, TaskCommand, TasksCopy
from kvstore.queues.space.subscription_progress import first_kept_revision
from kvstore.queues.space.unread import dead_letters_in_history, delayed_in_history
from kvstore.queues.state.tasks.tables.message_copies import COPIES, read_copy
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.encoding import event_key
from kvstore.store.state.mvcc.history.changes import change_of
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.history.records import Records
from kvstore.store.state.mvcc.store import MvccStore
from kvstore.store.state.mvcc.walk import walk

COPIES_MAX: Final = 250  # in one proposal
BYTES_MAX: Final = 256 << 10  # a proposal ends once it has this size


async def copy_due_messages(replica: Replica, tasks: Tasks, policy_horizon: Horizon) -> None:
    """Copy the messages that the policy or the limits of their topics want pruned."""
    store = replica.store
    erasures = store.erasures
    is_erasing = store.erased < erasures  # a value may be erased, and not yet empty
    if store.feature_level < levels.NO_EVICTION or is_erasing:
        return
    due = policy_horizon.raised(store.horizon)
    ledger = tasks.ledger
    for subscription in list(ledger.subscriptions.values()):
        queue = ledger.queues.get(SUBSCRIPTION_QUEUE + subscription.name)
        if queue is not None and (queue.row.dead or queue.row.delayed):
            with suppress(KvError):  # a refusal must not stop the pruning of other history
                await _propose(replica, _due_copies(store, subscription, due), erasures)


async def _due_copies(store: MvccStore, subscription: Subscription, due: Horizon) -> AsyncIterator[MessageCopy]:
    revisions = range(first_kept_revision(store.horizon, subscription), max([*due.revisions, *due.topics.values()]))
    for find in (delayed_in_history, dead_letters_in_history):
        async for message in find(store, subscription.name, revisions, store.background_budget()):
            key = event_key(message.event)
            if message.revision < due.highest(key, key + b"\0"):
                change = change_of(Records(store), (message.row, message.event))
                yield MessageCopy(id=message.id, change=change.SerializeToString())


async def delete_erased_copies(replica: Replica, erasure: Erasure) -> None:
    """Delete the copies whose values the erasure covers. Raises KvError."""
    await _propose(replica, _erased_copies(replica.store, erasure))


async def _erased_copies(store: MvccStore, erasure: Erasure) -> AsyncIterator[MessageCopy]:
    low, high = range_bounds(erasure.key, erasure.range_end)
    first_row = schema.TASK + COPIES
    budget = store.background_budget()
    async for rows in walk(store.scan, first_row, schema.after(first_row), budget):
        for row, _ in rows:
            await budget.pause_if_spent()
            id_ = row.removeprefix(first_row).decode()
            copy = read_copy(store, id_)
            if copy is None or not contains(low, high, copy.event.kv.key):
                continue
            if _was_replaced(store, copy.event.kv, copy.sub, erasure.revision):
                yield MessageCopy(id=id_)


def _was_replaced(store: MvccStore, kv: KeyValue, sub: int, revision: int) -> bool:
    """Whether a value was overwritten or deleted up to this revision. If pruning has left no trace, assume so."""
    if not kv.value or kv.mod_revision > revision:
        return False
    end_row = schema.version_end(schema.version_prefix(kv.key))
    newest = store.scan(schema.version_from(kv.key, revision), end_row).keys(1)
    return not newest or schema.split_version(newest[0])[1:] != (kv.mod_revision, sub)


async def _propose(replica: Replica, copies: AsyncIterator[MessageCopy], erasures: int = 0) -> None:
    async def flush() -> None:
        command = TaskCommand(copy=TasksCopy(copies=batch, erasures=erasures))
        await replica.propose_one(Op.TASK, command.SerializeToString())

    batch: list[MessageCopy] = []
    size = 0
    async for copy in copies:
        batch.append(copy)
        size += len(copy.change)
        if len(batch) == COPIES_MAX or size >= BYTES_MAX:
            await flush()
            batch = []
            size = 0
    if batch:
        await flush()
