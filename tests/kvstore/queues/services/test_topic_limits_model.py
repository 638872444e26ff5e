"""Under random messages, limits and compactions, each message is delivered or dropped by its own topic's limit."""

import asyncio
import random
from dataclasses import dataclass, field
from fnmatch import fnmatch

import pytest

from kvstore.client import Client, Message, MessagesPruned
from kvstore.operations.retention.jobs import SpaceJobs
from tests.kvstore.queues.services.topics import both_kinds, prune
from tests.kvstore.store.services.member import RunningMember
from tests.support.seed import seeds

LIMITED = ["shop.clicks", "web.clicks"]
TOPICS = [*LIMITED, "shop.paid", "web.paid"]


@dataclass
class Reader:
    pattern: str
    # Revision -> topic, for each message that this reader must get
    unread: dict[int, str] = field(default_factory=dict)

    def skip(self, gap: MessagesPruned) -> None:
        missed = [self.unread.pop(at) for at in list(self.unread) if gap.first_revision <= at <= gap.last_revision]
        assert set(missed) <= set(LIMITED)

    async def drain(self, client: Client, kind: str) -> None:
        """Read all expected messages. This hangs if a message was lost and no gap was reported."""
        name = self.pattern.replace("*", "any")
        async with getattr(client, kind)(name, topic=self.pattern, on_gap=self.skip) as messages:
            reader = aiter(messages)
            while self.unread:
                one = await anext(reader)
                self.unread.pop((one.change if isinstance(one, Message) else one).revision, None)
                await messages.done(one)


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("seed", seeds("TOPIC_LIMITS_SEED"))
async def test_no_message_is_lost_silently(
    member: RunningMember, client: Client, limiter: SpaceJobs, kind: str, seed: int
) -> None:
    rng = random.Random(seed)
    patterns = [*TOPICS, "shop.*", "*.paid", "*.clicks", "*"]
    rng.shuffle(patterns)
    readers: list[Reader] = []
    kept: dict[int, str] = {}  # the messages that a new subscription must get
    await client.set_unread_retention(0)
    for step in range(240):
        choice = rng.random()
        topic = rng.choice(TOPICS)
        if step % 30 == 29:
            pattern = patterns.pop()
            readers.append(Reader(pattern, {at: one for at, one in kept.items() if fnmatch(one, pattern)}))
            await asyncio.wait_for(readers[-1].drain(client, kind), 30)
        elif choice < 0.7:
            revision = (await client.publish(topic, "", key=rng.choice("abcdef"))).revision
            for messages in [kept, *[one.unread for one in readers if fnmatch(topic, one.pattern)]]:
                messages[revision] = topic
        elif choice < 0.85:
            await client.set_topic_limits(rng.choice(LIMITED), max_messages=rng.randrange(4))
            await limiter.drop_messages()
            for limits in (await client.quotas()).topics:
                for at in [at for at, one in kept.items() if one == limits.topic][: -limits.max_messages]:
                    del kept[at]
        elif choice < 0.93:
            await prune(member, client)
        elif readers:
            await asyncio.wait_for(rng.choice(readers).drain(client, kind), 30)
    for reader in readers:
        await asyncio.wait_for(reader.drain(client, kind), 30)
    await prune(member, client)
    assert member.server.compactor.removed
