"""Publishes, consumes and prunes the topic `orders`, and measures its backlog."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from kvstore.client import Client, Message
from kvstore.pb.command_pb2 import HistoryCommand
from kvstore.store.state.command import Op
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until

ORDERS = "kvstore/topics/orders/"
Measure = Callable[[], Awaitable[int]]
QUEUE = "kvstore/subscription/mail"
both_kinds = pytest.mark.parametrize("kind", ["consume", "subscribe"])


async def publish(client: Client, numbers: range, key: str = "ann") -> None:
    for number in numbers:
        await client.publish("orders", str(number), key=key)


async def read(client: Client, kind: str, count: int, **options: Any) -> list[int]:
    """Open the subscription `mail`, and process this many messages."""
    found: list[int] = []
    async with getattr(client, kind)("mail", **{"topic": "orders"} | options) as messages:
        reader = aiter(messages)
        for _ in range(count):
            one = await anext(reader)
            found.append(int(one.value if isinstance(one, Message) else one.event.kv.value))
            await messages.done(one)
    return found


async def prune(member: RunningMember, client: Client, *, unchecked: bool = False) -> int:
    """Change another key, compact, and prune. `unchecked` prunes as earlier versions did. Returns the revision."""
    revision = (await client.put("other", "x")).header.revision
    await client.compact(revision)
    if unchecked:
        await member.server.propose_one(Op.HISTORY, HistoryCommand(forget=revision).SerializeToString())
    else:
        await member.server.space.prune_history()
    await until(lambda: not member.server.compactor.running)
    await member.server.compactor.run()
    return revision


def gaps(member: RunningMember) -> int:
    return member.server.tasks.ledger.subscriptions[QUEUE].gaps
