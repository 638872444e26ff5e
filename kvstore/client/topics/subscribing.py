"""The client's calls that create ordered subscriptions (subscription.py) and consumer groups (consumer.py)."""

from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Unpack, cast

import kvstore  # resolves the annotations, and loads their modules only then
from kvstore.client.calls import Calls
from kvstore.client.history import HistoryCalls, Time
from kvstore.client.kv import KeysAndLeases
from kvstore.client.logs import warn
from kvstore.client.recipes.lock import LOCK_TTL
from kvstore.client.topics.options import PREFETCH, OnGap, RetryOptions, SubscriptionOptions, subscription_request
from kvstore.client.types import Bytes

if TYPE_CHECKING:  # these modules are loaded by the first call that needs them
    import kvstore.client.consumer
    import kvstore.client.subscription
    from kvstore.client.tasks import TaskCalls


class SubscriptionCalls:
    """The part of `Client` that consumes topics. It uses the client's keys, leases, history and tasks."""

    _calls: Calls

    @property
    def tasks(self) -> TaskCalls:
        raise NotImplementedError  # `Client` provides it

    def subscribe(
        self,
        name: str,
        key: Bytes = b"",
        range_end: Bytes | None = None,
        *,
        prefix: bool = False,
        topic: str = "",
        from_revision: int = 0,
        from_time: Time | None = None,
        only_new: bool = False,
        ttl: int = LOCK_TTL,
        on_gap: OnGap | None = None,
        **options: Unpack[RetryOptions],
    ) -> kvstore.client.subscription.Subscription:
        """Read changes in revision order, resuming at an offset that the cluster stores. Not in etcd.

        One subscriber per name is active at a time, and `async with` waits to become that one. Iterate over the
        subscription, and call `done`, `ack` or `failed` for each change. To share messages among consumers, use
        `consume`.

        name: the name of the subscription. A consumer group cannot have the same one.
        ttl: the seconds after which a standby subscriber takes over from an unreachable one.
        on_gap: a function that is called, instead of raising `MessagesPruned`, if unread changes were pruned.

        The other arguments configure a new subscription. An existing one must read the same topic or keys, and takes
        only the options that it does not have yet. An option that differs causes a warning.

        topic: a topic name or pattern, as for `consume`. `Message.of` converts a change to a message.
        key, range_end, prefix: the keys to read instead, as for `get`. Without a topic or keys, a new subscription
            reads all keys.
        from_revision, from_time, only_new: where to start if no offset is stored yet. The default is the first change.
        retries: how many times a failed change is retried before it is dead-lettered. The default is no limit.
        backoff: the seconds before the first retry, doubled for each further retry. The default is 1.
        run_timeout: the seconds that the handler may take for a change. The default is no limit.
        """
        from kvstore.client.subscription import Subscription

        request = subscription_request(
            name,
            key,
            keep=True,  # leave an existing subscription unchanged
            range_end=range_end,
            prefix=prefix or not key,  # an empty key selects all keys
            topic=topic,
            from_revision=from_revision or None,
            from_time=from_time,
            only_new=only_new,
            **options,
        )
        client = cast(KeysAndLeases, self)
        has_source = bool(topic or key or prefix)
        return Subscription(client, self._calls, self.tasks, name, request, ttl, on_gap, has_source=has_source)

    def consume(
        self,
        name: str,
        key: Bytes = b"",
        *,
        prefetch: int = PREFETCH,
        ttl: int = LOCK_TTL,
        on_gap: OnGap | None = None,
        **options: Unpack[SubscriptionOptions],
    ) -> kvstore.client.consumer.Consumer:
        """Join a consumer group, in which each message is assigned to one consumer at a time. Not in etcd.

        `async with` creates the group's subscription if it does not exist. Iterate over the consumer, and call `done`,
        `ack` or `failed` for each message. Delivery is at-least-once. Messages with the same key are delivered one at a
        time, in order.

        name: the name of the consumer group.
        prefetch: the maximum number of unacknowledged messages that this consumer holds.
        ttl: the seconds after which the messages of an unreachable consumer are reassigned.
        on_gap: a function that is called, instead of raising `MessagesPruned`, if unread messages were pruned.

        The other arguments configure a new subscription. An existing one must read the same topic or keys, and an
        option that differs causes a warning.

        topic: a topic name, or a pattern in which `*` matches any text and `?` any character.
        key, range_end, prefix: the keys whose changes to read instead, as for `get`. Without a topic or keys, the
            subscription must already exist.
        from_revision, from_time, only_new: where a new subscription starts. The default is the first message.
        retries: how many times a failed message is retried before it is dead-lettered. The default is 3.
        backoff: the seconds before the first retry, doubled for each further retry. The default is 1.
        run_timeout: the seconds that the handler may take for a message. The default is no limit.

        The following also holds for `subscribe`.

        In a pattern, `*` matches dots too. The wildcards of other systems, as in "orders.>", are refused unless a topic
        has exactly that name. A start in the future is refused, and one that pruning has passed causes a warning. The
        start does not move an existing subscription, because a program that restarts passes it again.

        A `backoff` of 0 means one millisecond. `run_timeout` does not count the time that a message is prefetched, or
        that its acknowledgement waits for the cluster beyond 0.1 s. In a group, `run_timeout` and `retries=0` cost one
        more round trip for each message.

        One consumer is told of a gap. `Client` also accepts a coroutine function as `on_gap`. If it raises, the gap is
        reported again.
        """
        from kvstore.client.consumer import Consumer

        request = subscription_request(name, key, keep=True, **options)
        return Consumer(cast(KeysAndLeases, self), self.tasks, request, prefetch, ttl, self._calls.timeout, on_gap)

    async def set_subscription(
        self,
        name: str,
        key: Bytes = b"",
        *,
        ordered: bool = False,
        timeout: float | None = None,
        **options: Unpack[SubscriptionOptions],
    ) -> None:
        """Create, change or seek a subscription of either kind. Whatever is not given stays as it is.

        name: the name of the subscription.
        ordered: create an ordered subscription instead of a consumer group. An existing subscription keeps its kind.
        key, range_end, prefix, topic: what to read, as for `consume`. A new subscription needs a topic or keys.
        from_revision, from_time, only_new: seek. Each message from there on is delivered once, also to running
            consumers. Raises `RevisionError` if the point is in the future or has been pruned.
        retries, backoff, run_timeout: as for `consume`. A `run_timeout` of 0 and `retries=math.inf` remove the limit.

        A seek withdraws the messages that were waiting, delayed or being handled. `from_revision=0` seeks to the oldest
        retained message. New keys or a new topic for a group cause a warning unless the same call seeks. Any change to
        an ordered subscription makes its active subscriber read it again and continue at the stored offset, or hand
        over to a standby.
        """
        request = subscription_request(name, key, keep=False, **options)
        if ordered:
            response = await self._calls.repeat(lambda e: e.tasks.SetOrderedSubscription, request, timeout)
            warn(response.warning)
        else:
            await self.tasks.set_subscription(request, timeout=timeout)

    def dead_letters(self, name: str, *ids: str) -> AsyncGenerator[kvstore.client.consumer.DeadLetter]:
        """Iterate over the dead-lettered messages of a subscription of either kind.

        name: the name of the subscription. Raises `NotFound` if it does not exist.
        ids: read only the dead letters with these ids. An id that is not one of them is skipped with a warning.

        A dead letter whose message a limit has dropped stays in the list, without its `message`. Once the message's
        space is freed or its value erased, a retry is refused, and retrying all dead letters skips and counts it. If a
        message is lost after its retry, the consumer gets a gap, or logs a warning and dead-letters it again.
        """
        from kvstore.client.topics.dead_letters import dead_letters

        return dead_letters(cast(HistoryCalls, self), self.tasks, name, *ids)
