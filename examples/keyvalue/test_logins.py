"""Run these tests with `pytest`. They need the package `kvstore-raft[keyvalue]`."""

import asyncio

from logins import SESSION_SECONDS, open_logins


def test_servers_share_their_logins(kvstore):
    async def scenario():
        first = open_logins(kvstore)
        second = open_logins(kvstore)
        async with first.store, second.store:
            token = await first.log_in("ann")
            assert await second.user_of(token) == "ann"
            _, seconds_left = await second.store.ttl(token, collection="logins")
            assert 0 < seconds_left <= SESSION_SECONDS

            await second.log_out(token)
            assert await first.user_of(token) is None

    asyncio.run(scenario())
