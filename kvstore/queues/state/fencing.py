"""Fences off the workers and subscribers that are ahead of a restored cluster (store/state/cluster/epochs.py)."""

from kvstore.queues.state.tasks.commands.workers import dismiss_all
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.lifecycle import Lifecycle
from kvstore.queues.state.topics.offsets import subscribers, unregistered
from kvstore.store.state.mvcc.group.write_group import WriteGroup


async def fence(lifecycle: Lifecycle, group: WriteGroup, revision: int) -> None:
    ledger = lifecycle.ledger
    await _fence_subscribers(group, ledger)
    await dismiss_all(lifecycle, group)  # a run would go on after steps whose writes are lost
    ledger.totals.number = max(ledger.totals.number, revision)
    ledger.write_totals()


async def _fence_subscribers(group: WriteGroup, ledger: Ledger) -> None:
    """Delete the locks of ordered subscribers, which each commit compares. They may hold messages that are lost."""
    subscriptions = [*ledger.subscriptions.values(), *await unregistered(group, ledger)]
    for name in sorted(subscription.name for subscription in subscriptions):
        for lock in await subscribers(group, name):
            group.delete(lock.key, lock.SerializeToString())
