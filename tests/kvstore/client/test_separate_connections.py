"""Renewals and heartbeats do not share a connection with data."""

import asyncio
from contextlib import aclosing

import pytest

from kvstore import rpc
from kvstore.client import Client, SyncClient, errors
from kvstore.pb.tasks_pb2 import Task
from tests.kvstore.store.live import Live
from tests.support.relay import Relay
from tests.support.waiting import until, wait_for

TTL = 600


@pytest.fixture(params=rpc.IMPLEMENTATIONS)
async def relay(request, tmp_path, monkeypatch):
    async with Live(tmp_path, 1) as live, Relay(live.running[0].url.removeprefix("http://")) as relay:
        monkeypatch.setattr(rpc, "_chosen", [request.param])
        monkeypatch.setattr("kvstore.client.client.PROBE_MS", 1000 * TTL)  # a probe may open a further connection
        yield relay


def connect(relay, client_class=Client, **options):
    return client_class(relay.at, timeout=60, dial_timeout=60, **options)


def links_with(relay, method):
    return {link for link in relay.links for call in link.calls.values() if call.path.endswith(method)}


async def renew_once(client, lease):
    await client.lease_keep_alive_once(lease)


async def renew_on_stream(client, lease):
    async with client.lease_keep_alive(lease):
        pass


async def test_renewals_and_workers_open_their_connections_on_first_use(relay):
    async with connect(relay) as client, client.watch("key"):
        lease = (await client.lease_grant(TTL)).id
        await client.tasks.submit([Task(name="job")])
        assert len(relay.links) == 1

        async with client.lease_keep_alive(lease), aclosing(aiter(client.tasks.work(lease, [], 1))) as responses:
            assert len(relay.links) == 2
            await anext(responses)
            used = links_with(relay, "/Watch") | links_with(relay, "/LeaseKeepAlive") | links_with(relay, "/Work")
            assert len(used) == len(relay.links) == 3
    await until(lambda: not relay.links)


async def test_sync_client_renews_a_lock_on_a_further_connection(relay):
    def count_links():
        with connect(relay, SyncClient) as client, client.lock("export", ttl=TTL):
            wait_for(lambda: len(relay.links) > 1)  # the first renewal is delayed
            return len(relay.links)

    assert await asyncio.to_thread(count_links) == 2


@pytest.mark.parametrize("renew", [renew_once, renew_on_stream])
async def test_renewal_logs_in_again_while_a_login_waits_behind_data(relay, renew):
    async with connect(relay, user="root", password="secret") as client:
        await client.auth.user_add("root", "secret")
        await client.auth.user_grant_role("root", "root")
        await client.auth.enable()
        lease = (await client.lease_grant(TTL)).id

        [data_link] = relay.links
        data_link.is_silent = True
        client._pool.credentials.is_done = False
        reading = asyncio.create_task(client.get("key"))
        await until(lambda: links_with(relay, "/Authenticate"))

        await renew(client, lease)
        assert client._pool.credentials.is_done
        assert not reading.done()
        reading.cancel()
        await asyncio.wait([reading])


async def test_closed_client_opens_no_connection_for_a_renewal(relay):
    async with connect(relay) as client:
        lease = (await client.lease_grant(TTL)).id
    with pytest.raises(errors.Unavailable):
        await renew_once(client, lease)
