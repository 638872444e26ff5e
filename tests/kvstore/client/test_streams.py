"""`append` checks the expected version against the event stream's version, whatever other keys exist or are deleted."""

import asyncio
import pickle
from itertools import product
from unittest.mock import patch

import pytest

from kvstore.client import Client, errors, txn
from kvstore.client.calls import Calls
from kvstore.client.topics import VersionConflict
from kvstore.embedded import Member
from kvstore.tasks.inline import InlineAttempt
from tests.kvstore.client import ticking_member

client = ticking_member.client  # a fixture


@pytest.fixture(params=["member", "client"])
def numbered_by(request, monkeypatch) -> None:
    async def supports_keys(*_: object) -> bool:
        return False

    if request.param == "client":
        monkeypatch.setattr(Calls, "supports_keys", supports_keys)


async def conflict(call) -> tuple[int, int]:
    with pytest.raises(VersionConflict) as raised:
        await call
    error = pickle.loads(pickle.dumps(raised.value))
    assert f"at version {error.actual}," in str(error)
    return error.expected, error.actual


@pytest.mark.usefixtures("numbered_by")
async def test_other_keys_under_the_prefix_are_ignored(client: Client) -> None:
    await client.put("orders/7/0000000000000001", "written without a version key")
    await client.append("orders/7/items", "a cat", "a dog")
    await client.append("orders/7/0000000000000005", "a nested stream")
    for name in ("snapshot", "9", "0000000000000002x", "00000000000000030", "000000000000000x", "0000"):
        await client.put(f"orders/7/{name}", "")
    assert await client.append("orders/7", "paid") == 2
    assert await client.append("orders", "opened", expected=0) == 1


@pytest.mark.parametrize("deleted", [[1], [2], [3], [1, 2, 3]])
@pytest.mark.usefixtures("numbered_by")
async def test_deleting_events_does_not_change_the_version(client: Client, deleted: list[int]) -> None:
    await client.append("s", "a", "b", "c")
    for number in deleted:
        await client.delete(f"s/{number:016}")
    for wrong in (0, 1, 2, 4):
        assert await conflict(client.append("s", "x", expected=wrong)) == (wrong, 3)
    assert await client.append("s", "d", expected=3) == 4


async def test_a_stream_is_the_same_whether_its_name_is_text_or_bytes(client: Client) -> None:
    await client.append("s", "a")
    await client.append(b"s", "b")
    assert [kv.value for kv in (await client.get("s/", prefix=True)).kvs] == [b"a", b"b"]


@pytest.mark.usefixtures("numbered_by")
async def test_concurrent_appends_get_distinct_numbers(client: Client) -> None:
    assert sorted(await asyncio.gather(*[client.append("s", "x") for _ in range(10)])) == list(range(1, 11))


@pytest.mark.usefixtures("numbered_by")
async def test_append_accepts_as_many_events_as_a_txn_has_operations(client: Client) -> None:
    assert await client.append("s", *["x"] * 128) == 128
    assert await client.append("s", "x", expected=128) == 129


@pytest.mark.parametrize("id_", ["", "an id"])
async def test_publish_conflict_reports_the_expected_and_actual_versions(client: Client, id_: str) -> None:
    await client.publish("orders", "x", key="ann")
    assert await conflict(client.publish("orders", "y", key="ann", expected=4, id=id_)) == (4, 1)


async def test_append_needs_permissions_only_on_the_streams_prefix_and_version_key() -> None:
    with Member() as member:
        async with Client(member.address) as anybody:
            for name in ("root", "ann"):
                await anybody.auth.user_add(name, "secret")
                await anybody.auth.role_add(name)
                await anybody.auth.user_grant_role(name, name)
            await anybody.auth.role_grant_permission("ann", "readwrite", "s/", prefix=True)
            await anybody.auth.role_grant_permission("ann", "readwrite", "kvstore/streams/s")
            await anybody.auth.role_grant_permission("ann", "readwrite", "t", prefix=True)
            await anybody.auth.role_grant_permission("ann", "read", "kvstore/streams/t1")
            await anybody.auth.enable()
        async with Client(member.address, user="ann", password="secret") as ann:
            for stream in ("t1", "t2"):
                with pytest.raises(errors.PermissionDenied, match=f"readwrite on .* kvstore/streams/{stream}"):
                    await ann.append(stream, "a")
            assert await ann.append("s", "a", "b") == 2
            await ann.delete("s/0000000000000001")
            assert await conflict(ann.append("s", "x", expected=0)) == (0, 2)


async def test_concurrent_appends_take_one_call_each(client: Client) -> None:
    with patch.object(client, "txn", wraps=client.txn) as txns, patch.object(client, "get", wraps=client.get) as gets:
        await asyncio.gather(*[client.append("s", "x") for _ in range(40)])
    assert (txns.call_count, gets.call_count) == (40, 0)


async def test_client_numbers_the_events_that_a_member_refuses_to(client: Client) -> None:
    await client.put("kvstore/streams/high", str(10**13))
    assert [await client.append(name, "x") for name in ("", "x" * 2000, "high")] == [1, 1, 10**13 + 1]


async def test_append_is_idempotent_readable_in_its_txn_and_within_quotas(client: Client) -> None:
    await client.set_prefix_quota("s/", max_keys=3)
    operations = [txn.append("s", "a", "b"), txn.get("s/", prefix=True)]
    for _ in range(2):
        appended, read = (await client.txn(then=operations, idempotency_key="once")).responses
        assert appended.version == read.count == 2
    with pytest.raises(errors.QuotaExceeded):
        await client.txn(then=operations)


async def test_read_stream_skips_gaps_and_other_keys_with_any_page_size(client: Client) -> None:
    await client.append("s", *map(str, range(1, 13)))
    await client.append(f"s/{2:016}", "a", "nested", "stream")
    await client.delete(f"s/{5:016}", f"s/{9:016}")
    for after, limit, page_size in product([0, 3, 5, 12, 10**20], [0, 3], [1, 2, 5, 100]):
        events = [event async for event in client.read_stream("s", after=after, limit=limit, page_size=page_size)]
        numbers = [number for number in (1, 2, 3, 4, 9, 10, 11, 12) if number > after][: limit or None]
        assert [event.number for event in events] == [int(event.value) for event in events] == numbers
    with pytest.raises(ValueError, match="page_size"):
        await anext(client.read_stream("s", page_size=0))


def test_change_refuses_to_read_a_key_that_its_append_may_write() -> None:
    attempt = InlineAttempt({"s/summary": "a"})
    attempt.append("s", "x")
    assert attempt.get("s/summary") == b"a"
    with pytest.raises(ValueError, match="an append may write it"):
        attempt.get(f"s/{1:016}")
