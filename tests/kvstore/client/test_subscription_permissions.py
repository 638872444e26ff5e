"""The permissions of docs/operations/teams.md cover one subscription, and not its neighbours."""

from pathlib import Path

import pytest

from kvstore.client import Client, errors
from tests.kvstore.store.services.member import RunningMember


async def test_permissions_for_exactly_one_subscription(tmp_path: Path) -> None:
    async with RunningMember(tmp_path) as member, Client(member.url) as root:
        for user in ("root", "ann"):
            await root.auth.user_add(user, "secret")
            await root.auth.role_add(user)
            await root.auth.user_grant_role(user, user)
        grant = root.auth.role_grant_permission
        key = "kvstore/subscriptions/mail"
        await grant("ann", "read", "kvstore/topics/orders/", prefix=True)
        await grant("ann", "readwrite", "kvstore/subscriptions/billing")
        await grant("ann", "readwrite", key, key + "!")
        await grant("ann", "readwrite", key + "/", prefix=True)
        await root.publish("orders", "a cat")
        await root.auth.enable()
        async with Client(member.url, user="ann", password="secret") as ann:
            async with ann.consume("billing", topic="orders") as group:
                await group.done(await anext(aiter(group)))
            async with ann.subscribe("mail", topic="orders", retries=1) as ordered:
                await ordered.done(await anext(aiter(ordered)))
            for name in ("mail2", "mail-2", "billing2"):
                with pytest.raises(errors.PermissionDenied):
                    await ann.set_subscription(name, topic="orders")
