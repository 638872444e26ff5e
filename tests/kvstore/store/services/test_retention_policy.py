"""A change of the retention policy leaves alone what it does not name."""

import asyncio
import math
from datetime import timedelta
from pathlib import Path

import pytest

from kvstore.client import Client, SyncClient
from kvstore.common import levels
from kvstore.embedded import Member
from kvstore.operations.retention.history_pruning import HistoryPruner
from kvstore.pb.history_pb2 import HistoryBudget
from tests.kvstore.store.services.member import RunningMember

DAY = timedelta(days=1)


async def test_limits_and_prefixes_are_set_and_removed_one_by_one(client: Client) -> None:
    async def policy_after(**change: object) -> tuple[object, ...]:
        policy = await client.set_history_retention(**change)
        return policy.size, policy.age, policy.prefixes

    await policy_after(size=7, prefixes={"a/": DAY})
    assert await policy_after(age=DAY) == (7, DAY, {b"a/": DAY})
    assert await policy_after(prefixes={"b/": DAY, "a/": 2 * DAY}) == (7, DAY, {b"a/": 2 * DAY, b"b/": DAY})
    assert await policy_after(size=math.inf, remove_prefixes=["a/"]) == (None, DAY, {b"b/": DAY})
    assert await policy_after(age=math.inf) == (None, None, {b"b/": DAY})
    assert await policy_after(size=0, replace=True) == (0, None, {})


@pytest.mark.parametrize(
    "change", [{}, {"prefixes": {}}, {"remove_prefixes": "a/"}, {"prefixes": {"a/": DAY}, "remove_prefixes": [b"a/"]}]
)
async def test_unclear_change_is_refused(client: Client, change: dict[str, object]) -> None:
    before = await client.set_history_retention(7, prefixes={"a": DAY})
    with pytest.raises(ValueError, match=r"replace|remove_prefixes"):
        await client.set_history_retention(**change)
    after = await client.history_retention()
    assert (after.size, after.prefixes) == (before.size, before.prefixes)


async def test_blocking_client_keeps_the_other_limits(member: RunningMember) -> None:
    def change() -> int | None:
        with SyncClient(member.url) as client:
            client.set_history_retention(size=7)
            return client.set_history_retention(age=DAY).size

    assert await asyncio.to_thread(change) == 7


async def test_concurrent_changes_are_all_kept(client: Client) -> None:
    await asyncio.gather(*[client.set_history_retention(prefixes={name: DAY}) for name in "abcd"])
    assert set((await client.history_retention()).prefixes) == {b"a", b"b", b"c", b"d"}


async def test_expected_policy_is_ignored_below_its_level(tmp_path: Path) -> None:
    """Older members cannot check it, and all members must apply an entry alike."""
    member = RunningMember(tmp_path / "state")
    member.level = levels.EXPECTED_POLICY - 1
    async with member:
        await member.server.history.set(HistoryBudget(bytes=1), "", 0)
        await member.server.history.set(HistoryBudget(bytes=2), "", 0, expected=HistoryBudget(bytes=9))
        assert member.server.history.budget.bytes == 2


async def test_size_follows_the_quota_until_it_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    with Member() as member:
        async with Client(member.address) as client:
            await client.set_history_retention(age=DAY)
            monkeypatch.setattr(HistoryPruner, "_default_bytes", 77)
            policy = await client.set_history_retention(prefixes={"a/": DAY})
            assert (policy.size, policy.age, policy.is_default) == (77, DAY, True)

            await client.set_history_retention(size=77)
            monkeypatch.setattr(HistoryPruner, "_default_bytes", 88)
            policy = await client.set_history_retention(age=2 * DAY)
            assert (policy.size, policy.is_default) == (77, False)
