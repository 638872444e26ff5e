"""A query of the history that ends before the history begins is refused, however its end is given."""

from collections.abc import AsyncGenerator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from kvstore.client import Client
from kvstore.client.errors import RevisionError
from kvstore.store.services.history import changes
from tests.kvstore.queues.services.topics import prune
from tests.kvstore.store.services.member import RunningMember


async def write(member: RunningMember, client: Client) -> tuple[int, datetime]:
    """Change the key "logs/a" three times, and return the revision and the time of the second change."""
    await client.put("logs/a", "1")
    revision = (await client.put("logs/a", "2")).header.revision
    time = datetime.fromtimestamp(member.server.clock + 1, UTC)
    member.server.clock += 2
    await client.put("logs/a", "3")
    member.server.clock += 2
    return revision, time


async def values(client: Client, key: str, **bounds: Any) -> list[bytes]:
    return [change.event.kv.value async for change in client.history(key, **bounds)]


@pytest.mark.parametrize("policy", [{"size": 0}, {"prefixes": {"logs/": timedelta(0)}}], ids=["all keys", "a prefix"])
async def test_pruned_range_is_refused(member: RunningMember, client: Client, policy: dict[str, Any]) -> None:
    revision, time = await write(member, client)
    await client.set_history_retention(**policy)
    await prune(member, client)
    start = member.server.store.horizon.at(b"logs/a")
    await client.put("logs/a", "4")

    for end in (
        {"to_revision": revision},
        {"to_time": time},
        {"to_revision": revision, "backwards": True},
        {"after": (revision, 0), "backwards": True},
    ):
        with pytest.raises(RevisionError, match=f"begins at revision {start}"):
            await values(client, "logs/a", **end)
    await values(client, "logs/a", to_revision=start)  # the first retained revision is not refused
    assert await values(client, "logs/a", to_revision=1) == []
    assert (await values(client, "logs/a"))[-1] == b"4"


async def test_kept_range_is_read_but_a_pruned_digest_is_refused(member: RunningMember, client: Client) -> None:
    revision, _ = await write(member, client)
    await client.set_history_retention(size=0)
    await prune(member, client)
    with pytest.raises(RevisionError):
        await client.history_digest(member.url, 1, revision)

    await client.keep_history("logs/")
    revision, _ = await write(member, client)
    await prune(member, client)
    assert await values(client, "logs/a", to_revision=revision) == [b"1", b"2"]


async def test_range_that_is_pruned_during_the_read_is_refused(
    member: RunningMember, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_history = changes.read_history

    async def prune_and_read(*arguments: Any) -> AsyncGenerator[Any]:
        await prune(member, client)
        async for batch in read_history(*arguments):
            yield batch

    revision, _ = await write(member, client)
    await client.set_history_retention(size=0)
    monkeypatch.setattr(changes, "read_history", prune_and_read)
    with pytest.raises(RevisionError):
        await values(client, "logs/a", to_revision=revision)
