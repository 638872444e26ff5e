"""Reporting a failure does not undo an acknowledgement, even one that has not been sent yet."""

from pathlib import Path

import pytest

from kvstore.client import Client
from tests.kvstore.services.member import RunningMember


@pytest.mark.parametrize("is_ordered", [False, True])
@pytest.mark.parametrize("method", ["ack", "done"])
async def test_failure_reported_after_an_ack_only_warns(tmp_path: Path, is_ordered: bool, method: str) -> None:
    async with RunningMember(tmp_path / "state") as member, Client(member.url) as client:
        await client.publish("orders", "a cat")
        if is_ordered:
            async with client.subscribe("mail", topic="orders") as changes:
                change = await anext(aiter(changes))
                await getattr(changes, method)(change)
                with pytest.warns(UserWarning, match="already acknowledged"):
                    await changes.failed(change, "too late", final=True)
        else:
            async with client.consume("mail", topic="orders") as messages:
                message = await anext(aiter(messages))
                await getattr(messages, method)(message)
                with pytest.warns(UserWarning, match="already acknowledged"):
                    await messages.failed(message, "too late", final=True)
        [mail] = await client.tasks.subscriptions()
        assert (mail.waiting, mail.running, mail.dead_letters) == (0, 0, 0)
