"""What the limits of topics mean for subscriptions, and when the messages beyond a limit can leave the disk.

A limit first *drops* old messages by moving the topic's start, which hides them from the subscriptions to that one
topic. A subscription to several topics has a single offset and cannot skip the messages of just one, so the messages
are *pruned* only once it has read them. For example, if a topic starts at 900 and such a subscription needs 700, the
topic is pruned up to 700.

A `Horizon` gives each key range and topic the revision at which its history begins. Revision 0 keeps everything.
"""

from collections.abc import Iterator, Sequence

from kvstore.common.reserved import SUBSCRIPTION_QUEUE
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.pb.tasks_pb2 import Subscription
from kvstore.queues.space.subscription_checks import record_checks
from kvstore.queues.space.subscription_progress import first_kept_revision, read_progress
from kvstore.queues.space.unread_backlogs import wants
from kvstore.queues.state.tasks.tables.consumer_groups import next_revision
from kvstore.queues.state.tasks.tasks import Tasks
from kvstore.queues.state.topics.offsets import unregistered
from kvstore.store.replica import Replica
from kvstore.store.state.command import Op
from kvstore.store.state.mvcc.history.horizon import Horizon
from kvstore.store.state.mvcc.store import MvccStore


async def record_topic_gaps(replica: Replica, tasks: Tasks, topic_starts: Horizon) -> None:
    """Record in the log what subscriptions lose if topics get these starts. Raises KvError.

    A *gap* is a span of unread messages that are dropped. It travels in a *check*, the log record that lets a
    subscription skip revisions (subscription_checks.py).
    """
    new_horizon = topic_starts.raised(replica.store.horizon)  # the later of the two, for each key
    queues = []
    for queue, subscription in tasks.ledger.subscriptions.items():
        # A start applies only to a subscription whose keys all lie in that topic. Any other gets revision 0.
        reads_only_a_limited_topic = first_kept_revision(topic_starts, subscription) > 0
        if reads_only_a_limited_topic:
            queues.append(queue)

    # Find each subscription's first unread message, up to and including (lookahead=1) the revision of the new start.
    progresses = await read_progress(replica, tasks, queues, new_horizon, lookahead=1)
    await record_checks(replica, progresses, new_horizon, target=new_horizon)


async def prune_dropped_messages(replica: Replica, tasks: Tasks) -> None:
    """Prune the dropped messages that no subscription needs. Raises KvError."""
    revisions_by_topic = await _prunable_topics(replica, tasks)
    if revisions_by_topic:
        keep_other_keys = {b"": 0}
        horizon = Horizon.of_prefixes(keep_other_keys | revisions_by_topic)
        command = HistoryCommand(prune_dropped=horizon.encode())
        await replica.propose_one(Op.HISTORY, command.SerializeToString())


async def _prunable_topics(replica: Replica, tasks: Tasks) -> dict[bytes, int]:
    """Return the topics that can be pruned, each with the revision up to which it can."""
    store = replica.store
    starts = _still_to_prune(store, store.horizon.topics, revision_max=store.compact_revision)
    if not starts:
        return {}

    # Release 0.1 has left *bare* offsets without a subscription, whose subscribers may read any topic.
    bare_offsets = await unregistered(store, tasks.ledger)
    prune_to = await _cap_at_subscription_needs(replica, tasks, starts)
    return _still_to_prune(store, prune_to, revision_max=_limit_for_all_topics(store, bare_offsets))


def _limit_for_all_topics(store: MvccStore, bare_offsets: Sequence[Subscription]) -> int:
    """Pruning stops at the compact revision, and at the oldest bare offset whose history still exists."""
    revisions = [next_revision(offset.place) for offset in bare_offsets]
    needed_revisions = [revision for revision in revisions if revision >= store.first_prunable_revision]
    return min([store.compact_revision, *needed_revisions])


def _still_to_prune(store: MvccStore, prune_to: dict[bytes, int], revision_max: int) -> dict[bytes, int]:
    """Cap each topic's revision at `revision_max`, and leave out the topics that are already pruned that far."""
    capped = {topic: min(revision, revision_max) for topic, revision in prune_to.items()}
    return {topic: revision for topic, revision in capped.items() if revision > store.pruned.at(topic)}


async def _cap_at_subscription_needs(replica: Replica, tasks: Tasks, starts: dict[bytes, int]) -> dict[bytes, int]:
    """Return each topic's revision, lowered to the first revision that any of its subscriptions needs."""
    prune_to = dict(starts)
    budget = replica.store.background_budget()
    for subscription in _all_subscriptions(tasks):
        topics = [topic for topic in prune_to if wants(subscription, topic)]
        first_needed = await _first_needed(replica, tasks, subscription) if topics else None
        if first_needed is not None:
            for topic in topics:
                prune_to[topic] = min(prune_to[topic], first_needed)
        await budget.pause_if_spent()
    return prune_to


async def _first_needed(replica: Replica, tasks: Tasks, subscription: Subscription) -> int | None:
    """Return the oldest revision that the subscription needs, or None if it has been deleted."""
    queue = SUBSCRIPTION_QUEUE + subscription.name
    # With an empty horizon, everything after the offset counts as needed, which saves searching the history.
    progresses = await read_progress(replica, tasks, [queue], Horizon(), lookahead=0)
    return progresses[0].first_needed if progresses else None


def _all_subscriptions(tasks: Tasks) -> Iterator[Subscription]:
    """Yield each subscription, including those that are created, or get a new id by a seek, during the iteration."""
    seen: set[tuple[str, int]] = set()
    while True:
        current = tasks.ledger.subscriptions.values()
        remaining = [subscription for subscription in current if (subscription.name, subscription.id) not in seen]
        if not remaining:
            return
        for subscription in remaining:
            seen.add((subscription.name, subscription.id))
            yield subscription
