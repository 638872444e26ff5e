"""After a lease with many keys is revoked, no reader sees the keys, although their rows stay until the sweep."""

import asyncio

import pytest

from kvstore.client import Client
from kvstore.common.queues.offsets import offset_key
from kvstore.common.reserved import TOPIC_KEYS
from kvstore.operations.backup.etcd.messages import Messages
from kvstore.operations.debug.state import keys
from kvstore.queues.space.topic_keys import TopicKeys
from kvstore.store.state.mvcc import deletes
from kvstore.store.state.mvcc.leases import LeaseSweeper
from tests.kvstore.store.services.member import RunningMember

TOPIC = "orders.#"  # this name looks like a pattern, so it is accepted only if the topic exists
PREFIX = TOPIC_KEYS + TOPIC.encode() + b"/"
LIVE = PREFIX + b"\xff"


@pytest.fixture
async def member(tmp_path, monkeypatch):
    """A member whose only live key comes after more revoked keys than one step of a scan reads."""
    monkeypatch.setattr(deletes, "BIG_DELETE", 3)
    monkeypatch.setattr(LeaseSweeper, "pending", False)
    async with RunningMember(tmp_path) as member, Client(member.url) as client:
        async with client.session(600) as session:
            revoked = [offset_key("old"), *(PREFIX + b"%d" % number for number in range(300))]
            await asyncio.gather(*(client.put(key, "2 0", lease=session.lease) for key in revoked))
        await client.compact((await client.put(LIVE, "")).header.revision)
        yield member
        assert member.server.store.ended


@pytest.mark.parametrize("prefix", [b"", LIVE])
async def test_debug_lists_only_live_keys(member, prefix):
    assert len(list(keys(member.server.store, prefix, show_values=False))) == 1


async def test_reclaiming_topic_keys_skips_revoked_keys(member):
    found = TopicKeys(member.server.replica)
    assert await found.delete_oldest(await found.measure()) == 1
    assert member.server.store.get_latest(LIVE) is None


async def test_revoked_subscription_offset_retains_no_messages_in_a_snapshot(member):
    with member.server.store.view() as view:
        messages = Messages(view, view.budget())
        await messages.find()
        assert not messages.includes(b"any key", 3)


async def test_a_topic_exists_although_its_first_keys_are_revoked(member):
    async with Client(member.url) as client:
        await client.set_subscription("mail", topic=TOPIC)
    assert [source.name for source in member.server.tasks.ledger.subscriptions.values()] == ["mail"]
