"""The history of a kept prefix or topic outlasts every policy, and costs the pruning of other keys nothing."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from kvstore.client import Client
from kvstore.client.errors import ClientError, InvalidRequest, RevisionError
from kvstore.operations.retention import history_pruning, kept_sizes
from kvstore.store.space.policy_horizon import HorizonFinder
from kvstore.store.state import kept_prefixes
from kvstore.store.state.mvcc import schema
from kvstore.store.state.mvcc.history import size
from kvstore.store.state.mvcc.history.digest import digest
from tests.kvstore.queues.services import small_windows
from tests.kvstore.queues.services.topics import ORDERS, both_kinds, gaps, prune, publish, read

member = small_windows.member  # a fixture
client = small_windows.client  # a fixture


async def changes(client: Client, prefix: str = "kept/") -> list:
    return [change async for change in client.history(prefix, prefix=True)]


async def write(client: Client, value: bytes = b"x") -> None:
    for key in ("a", "kept/1", "kept/1", "z", "kept/2"):
        await client.put(key, value)
    await client.delete("kept/2")


@pytest.mark.parametrize("unchecked", [False, True])
async def test_kept_changes_keep_their_times_until_the_prefix_is_released(member, client, unchecked) -> None:
    assert (await client.keep_history("kept/")).from_revision == 1
    await client.set_history_retention(0, timedelta(0), prefixes={"kept/": timedelta(0)})
    await write(client)
    written = await changes(client)
    await prune(member, client, unchecked=unchecked)
    assert await changes(client) == written
    first = (await client.history_retention()).first_revision  # where `verify --cluster` begins
    assert len({await digest(member.server.store, first, change.revision) for change in written}) == len(written)
    assert await changes(client, "a") == await changes(client, "z") == []

    assert (await client.stop_keeping_history("kept/")).kept == ()
    await prune(member, client)
    assert await changes(client) == []
    assert member.server.store.get(schema.event_row(written[0].revision, 0)) is None


async def test_keeping_is_not_retroactive_and_can_be_repeated(member, client) -> None:
    await write(client)
    pruned_to = await prune(member, client)
    for rounds in (1, 2):
        assert (await client.keep_history("kept/")).from_revision == pruned_to
        await write(client)
        await prune(member, client)
        assert len(await changes(client)) == 4 * rounds


async def test_pruned_time_of_another_key_is_still_refused(member, client) -> None:
    await client.keep_history("kept/")
    await client.put("a", "x")
    time = datetime.fromtimestamp(member.server.clock + 1, UTC)
    member.server.clock += 2
    await write(client)
    await prune(member, client)
    with pytest.raises(RevisionError):
        await client.state_at("a", time=time)
    with pytest.raises(RevisionError):
        await anext(client.history("a", to_time=time), None)
    assert await anext(client.history("kept/", prefix=True, to_time=time), None) is None


@both_kinds
async def test_unread_kept_topic_has_no_gap_and_holds_no_other_history(member, client, kind) -> None:
    await client.keep_history(topic="orders")
    await read(client, kind, 0)
    for numbers in range(3), range(3, 6):
        await publish(client, numbers)
        assert await prune(member, client) == member.server.store.first_prunable_revision
        await client.set_unread_retention(0)
    assert await read(client, kind, 6) == list(range(6))
    assert gaps(member) == 0


async def test_refusals_name_their_cause(client, monkeypatch) -> None:
    await client.set_topic_limits("orders", max_messages=3)
    for prefix in ("kvstore/", ORDERS, ORDERS + "ann"):
        with pytest.raises(InvalidRequest, match="orders cannot both"):
            await client.keep_history(prefix)
    await client.keep_history(topic="ledger")
    await client.set_topic_limits("ledger", keep_keys=True)
    with pytest.raises(InvalidRequest, match="ledger cannot both"):
        await client.set_topic_limits("ledger", max_messages=3, keep_keys=False)
    with pytest.raises(InvalidRequest, match="1024 bytes"):
        await client.keep_history("x" * 1025)
    with pytest.raises(ValueError, match="either"):
        await client.keep_history()

    monkeypatch.setattr(kept_prefixes, "KEPT_MAX", 2)
    await client.keep_history(b"\xff")
    with pytest.raises(ClientError, match="at most"):
        await client.keep_history("third/")


async def test_size_is_shown_once_and_counts_in_the_disk_warning(member, client, monkeypatch) -> None:
    for prefix in ("kept/", "kept/1", "quiet/"):
        await client.keep_history(prefix)
    assert (await client.history_retention()).disk_full is None
    for _ in range(2):
        await write(client, bytes(10_000))
        await prune(member, client)

    free = 3 * member.server.store.kept.daily_bytes
    monkeypatch.setattr(history_pruning, "shutil", SimpleNamespace(disk_usage=lambda _: SimpleNamespace(free=free)))
    retention = await client.history_retention()
    assert [kept.size // 10_000 for kept in retention.kept] == [6, 4, 0]
    assert (retention.kept_bytes, retention.bytes) == (retention.kept[0].size, 0)
    assert retention.disk_full == timedelta(days=3)
    member.server.history._warn_at = 0
    with capture_logs() as logs:
        member.server.history.warn_if_filling()
    assert logs[0]["kept_bytes"] == retention.kept_bytes


async def test_size_of_a_wider_prefix_has_what_was_kept_within_it(member, client) -> None:
    for prefix in ("kept/1", "kept/"):
        await client.keep_history(prefix)
        await write(client, bytes(10_000))
        await prune(member, client)
    await client.stop_keeping_history("kept/1")
    await prune(member, client)
    values = [
        change for change in await changes(client, "kept/1") + await changes(client, "kept/2") if change.event.kv.value
    ]
    assert (await client.history_retention()).kept_bytes // 10_000 == len(values) == 5


async def test_pruning_reads_no_old_kept_change_even_after_a_restart(member, client, monkeypatch) -> None:
    await client.keep_history("kept/")
    await client.put("kept/old", "x")
    await prune(member, client)

    keys = []
    event_key = size.event_key
    for module in (size, kept_sizes):
        monkeypatch.setattr(module, "event_key", lambda event: keys.append(event_key(event)) or keys[-1])
    member.server.history._finder = HorizonFinder(member.server.store)
    await client.set_history_retention(10**6, prefixes={"a": timedelta(0)})  # this makes the policy measure events
    await write(client)
    await prune(member, client)
    assert b"kept/1" in keys
    assert b"kept/old" not in keys
