"""Tests consumer groups that are deleted, or that miss many messages at once."""

import asyncio
from pathlib import Path
from unittest.mock import patch

import pytest
from structlog.testing import capture_logs

from kvstore.client import Client
from kvstore.client.errors import NotFound
from kvstore.pb.tasks_pb2 import Delivery
from kvstore.queues.space import subscription_checks
from tests.kvstore.store.services.member import RunningMember
from tests.support.waiting import until


async def test_consumer_waits_for_its_group_to_exist_and_stops_when_the_group_is_deleted(tmp_path: Path) -> None:
    async with RunningMember(tmp_path) as member, Client(member.url) as client, client.consume("mail") as consumer:
        messages = aiter(consumer)
        first = asyncio.ensure_future(anext(messages))
        await until(lambda: member.server.tasks.ledger.workers, "the consumer")
        await client.set_subscription("mail", topic="orders")
        await client.publish("orders", "a cat")
        await consumer.done(await first)
        await client.tasks.delete_subscription("mail")
        with pytest.raises(NotFound, match="deleted"):
            await asyncio.wait_for(anext(messages), 10)


async def test_consumer_warns_if_its_group_is_missing_after_a_reconnect(tmp_path: Path) -> None:
    member = RunningMember(tmp_path)
    async with member, Client(member.url) as client, client.consume("mail") as consumer:
        with capture_logs() as logs:
            first = asyncio.ensure_future(anext(aiter(consumer)))
            await until(lambda: consumer._inbox.receiver.has_connected, "the consumer")
            assert not [one for one in logs if "does not exist" in one["event"]]
            await client.lease_revoke(consumer._inbox.receiver.session.lease)
            await until(lambda: any("does not exist" in one["event"] for one in logs), "the warning")
        await client.set_subscription("mail", topic="orders")
        await client.publish("orders", "a cat")
        await consumer.done(await first)


async def test_reconnect_to_an_existing_group_neither_warns_nor_lists_subscriptions(tmp_path: Path) -> None:
    member = RunningMember(tmp_path)
    async with member, Client(member.url) as client, client.consume("mail", topic="orders") as consumer:
        with capture_logs() as logs, patch.object(type(client.tasks), "subscriptions") as listing:
            first = asyncio.ensure_future(anext(aiter(consumer)))
            await until(lambda: member.server.tasks.ledger.workers, "the consumer")
            await client.lease_revoke(lease := consumer._inbox.receiver.session.lease)
            await until(lambda: member.server.tasks.ledger.workers.keys() - {lease}, "the reconnect")
            await client.publish("orders", "a cat")
            await consumer.done(await first)
        assert (listing.call_count, [one for one in logs if "does not exist" in one["event"]]) == (0, [])


def test_pruned_backlogs_are_removed_in_bounded_steps_one_busy_key_at_a_time() -> None:
    pruned = [
        Delivery(task_id=f"mail/1/{10 + number}.{key}", order=b"%d" % key, is_behind=number > 0)
        for number in range(600)
        for key in range(8)
    ]
    steps = subscription_checks._steps(pruned)
    assert sorted([id_ for step in steps for id_ in step]) == sorted([one.task_id for one in pruned])
    assert max(map(len, steps)) == subscription_checks.ITEMS_MAX
    assert steps[-8:] == [[f"mail/1/10.{key}"] for key in range(8)]
    assert subscription_checks._steps([]) == [[]]
