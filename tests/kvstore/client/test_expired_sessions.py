"""A session's lease can expire before its first use, or without any renewal reporting it."""

import asyncio

import pytest

from kvstore.client import Client
from kvstore.client.errors import LeaseNotFound, SessionExpired
from kvstore.client.recipes.session import Session
from tests.kvstore.store.live import Live


@pytest.fixture
async def client(tmp_path):
    async with Live(tmp_path, 1) as live, Client(live.running[0].url, timeout=60) as client:
        yield client


@pytest.fixture
def lose_next_lease(monkeypatch):
    grant = Session._grant

    async def grant_and_revoke(session):
        monkeypatch.setattr(Session, "_grant", grant)
        lease = await grant(session)
        await session.client.lease_revoke(lease)
        return lease

    return lambda: monkeypatch.setattr(Session, "_grant", grant_and_revoke)


async def test_entering_raises_session_expired(client, lose_next_lease):
    for block in (client.session(), client.lock("a"), client.election("b"), client.subscribe("c", topic="orders")):
        lose_next_lease()
        with pytest.raises(SessionExpired) as raised:
            await block.__aenter__()
        assert isinstance(raised.value, LeaseNotFound)


async def test_joining_a_queue_raises_session_expired(client):
    async with client.session(ttl=600) as session:
        await client.lease_revoke(session.lease)
        with pytest.raises(SessionExpired):
            await client.election("a", session=session).campaign("me")
        with pytest.raises(SessionExpired) as raised:
            await client.lock("b", session=session).__aenter__()
        assert isinstance(raised.value, LeaseNotFound)


async def test_consumer_takes_another_lease(client, lose_next_lease):
    await client.publish("orders", "a dog")
    lose_next_lease()
    async with client.consume("mail", topic="orders") as messages:
        assert await messages.done(await anext(aiter(messages)))


async def test_running_subscriber_takes_another_lease(client, lose_next_lease):
    async with client.subscribe("ledger", topic="orders") as changes:
        lose_next_lease()
        await client.lease_revoke(changes._session.lease)
        await client.publish("orders", "a dog")
        async for change in changes:
            if await changes.done(change):
                break


async def test_consumer_that_awaits_a_renewal_goes_on_when_its_stream_reports_the_expiry(client, monkeypatch):
    await client.publish("orders", "a dog")
    async with client.consume("mail", topic="orders", ttl=600) as messages:
        await anext(aiter(messages))
        session = messages._inbox.receiver.session
        monkeypatch.setattr(session, "_may_have_expired", lambda: True)
        session.needs_pause = True
        async with asyncio.timeout(60):
            message, _ = await asyncio.gather(anext(aiter(messages)), client.lease_revoke(session.lease))
        assert await messages.done(message)
