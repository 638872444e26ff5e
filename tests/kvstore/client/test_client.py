"""Tests the client's basic calls against a real cluster."""

import pytest

from kvstore.client import Client, errors, txn
from kvstore.client.calls.endpoints import EndpointPool
from kvstore.client.types import GetResult, PutResult, TxnResult, prefix_end
from tests.kvstore.client.clusters import Cluster


@pytest.mark.slow
async def test_put_get_and_delete_support_all_range_options(cluster: Cluster) -> None:
    async with Client(cluster.endpoints) as client:
        for key in ("r/a", "r/b", "r/c"):
            await client.put(key, key[-1])
        put = await client.put("r/b", b"\xff\x00", prev_kv=True)
        assert put.prev_kv is not None
        assert put.prev_kv.value == b"b"
        assert (await client.get("r/b")).value == b"\xff\x00"
        assert (await client.get("r/b", revision=put.header.revision - 1)).value == b"b"
        assert (await client.get("r/none")).value is None
        found = await client.get("r/", prefix=True, limit=2, sort_by="key", order="descend")
        assert [kv.key for kv in found.kvs] == [b"r/c", b"r/b"]
        assert (found.more, found.count) == (True, 3)
        assert [kv.key for kv in (await client.get("r/a", "r/c", keys_only=True)).kvs] == [b"r/a", b"r/b"]
        assert (await client.get("r/b", from_key=True, count_only=True, serializable=True)).count >= 2
        assert (await client.get("", prefix=True, count_only=True)).count >= 3
        deleted = await client.delete("r/", prefix=True, prev_kv=True)
        assert (deleted.deleted, [kv.key for kv in deleted.prev_kvs]) == (3, [b"r/a", b"r/b", b"r/c"])


@pytest.mark.slow
async def test_txn_evaluates_compares_and_runs_one_possibly_nested_branch(cluster: Cluster) -> None:
    """Comparisons, also nested ones, see the state from before the txn. An operation sees the changes before it."""
    async with Client(cluster.endpoints) as client:
        revision = (await client.put("t/a", "1")).header.revision
        holds = [
            txn.value("t/a").equals("1"),
            txn.value("t/a").not_equals("2"),
            txn.version("t/a").greater(0),
            txn.mod_revision("t/a").equals(revision),
            txn.create_revision("t/a").less(revision + 1),
            txn.lease("t/a").equals(0),
            txn.create_revision("t/", prefix=True).greater(0),
        ]
        result = await client.txn(
            holds, [txn.put("t/b", "2"), txn.txn([txn.version("t/b").equals(0)], [txn.get("t/b")])], [txn.get("t/a")]
        )
        assert result.succeeded
        assert isinstance(result.responses[0], PutResult)
        nested = result.responses[1]
        assert isinstance(nested, TxnResult)
        got = nested.responses[0]
        assert isinstance(got, GetResult)
        assert got.value == b"2"
        result = await client.txn([txn.value("t/a").greater("1")], [], [txn.delete("t/", prefix=True)])
        assert not result.succeeded
        with pytest.raises(errors.InvalidRequest, match="duplicate key"):
            await client.txn(then=[txn.put("t/x", "1"), txn.put("t/x", "2")])


@pytest.mark.slow
async def test_invalid_revisions_and_puts_raise_specific_errors(cluster: Cluster) -> None:
    async with Client(cluster.endpoints) as client:
        revision = 0
        for number in range(3):
            revision = (await client.put("c/k", str(number))).header.revision
        await client.compact(revision)
        with pytest.raises(errors.Compacted):
            await client.get("c/k", revision=revision - 1)
        with pytest.raises(errors.FutureRevision):
            await client.get("c/k", revision=revision + 1000)
        async with client.watch("c/k", start_revision=1) as watch:
            with pytest.raises(errors.Compacted) as caught:
                await anext(watch)
        assert caught.value.compact_revision == revision
        with pytest.raises(errors.KeyNotFound):
            await client.put("c/none", ignore_value=True)
        with pytest.raises(errors.RequestTooLarge):
            await client.put("c/big", b"x" * (1536 * 1024 + 1))


@pytest.mark.slow
async def test_watches_deliver_in_order_with_previous_values(cluster: Cluster) -> None:
    async with (
        Client(cluster.endpoints) as client,
        client.watch("w", prefix=True, prev_kv=True) as everything,
        client.watch("w1", only="DELETE") as deletes,
    ):
        await client.put("w1", "a")
        await client.put("w1", "b")
        await client.delete("w1")
        events = []
        async for event in everything.events():
            events.append((event.type, event.kv.value, event.prev_kv and event.prev_kv.value))
            if event.type == "DELETE":
                break
        assert events == [("PUT", b"a", None), ("PUT", b"b", b"a"), ("DELETE", b"", b"b")]
        assert [event.type for event in (await anext(deletes)).events] == ["DELETE"]


@pytest.mark.slow
async def test_member_list_status_and_hashes_agree_across_members(cluster: Cluster) -> None:
    async with Client(cluster.endpoints) as client:
        await client.put("s/k", "v")
        members = (await client.member_list()).members
        assert len(members) == len({member.id for member in members}) == 3
        statuses = [await client.status(endpoint) for endpoint in cluster.endpoints]
        assert {status.header.member_id for status in statuses} == {member.id for member in members}
        assert sum(status.is_leader for status in statuses) == 1
        revision = (await client.get("s/k")).header.revision
        for endpoint in cluster.endpoints:
            await client.get("s/k", timeout=5.0)
            async with Client([endpoint]) as one:
                await one.get("s/k")  # a linearizable read makes this member catch up to the revision
        hashes = {(await client.hash_kv(endpoint, revision=revision)).hash for endpoint in cluster.endpoints}
        assert len(hashes) == 1
        assert (await client.alarms()).alarms == ()


@pytest.mark.slow
async def test_client_discovers_all_members_from_one_endpoint(cluster: Cluster) -> None:
    async with Client([cluster.endpoints[0]]) as client:
        await client.refresh_endpoints()
        urls = [url for member in (await client.member_list()).members for url in member.client_urls]
        used = [endpoint.url.removeprefix("http://") for endpoint in client._pool.endpoints]
        assert sorted(used) == sorted([url.removeprefix("http://") for url in urls])


def test_endpoint_pool_excludes_removed_members_and_plaintext_urls() -> None:
    pool = EndpointPool(["https://a:1"], lambda url: None)
    pool.learn(["https://a:1", "https://b:1", "http://c:1"])
    assert [one.url for one in pool.endpoints] == ["https://a:1", "https://b:1"]
    gone = pool.endpoints[1]
    pool.succeeded(gone)
    pool.learn(["https://d:1"])
    pool.succeeded(gone)  # a call that was still in flight
    assert [one.url for one in pool.endpoints] == ["https://a:1", "https://d:1"]


@pytest.mark.slow
async def test_history_includes_compacted_revisions(cluster: Cluster) -> None:
    if cluster.kind == "etcd":
        pytest.skip("not applicable: etcd has no history")
    async with Client(cluster.endpoints) as client:
        first = (await client.put("h/a", "1")).header.revision
        await client.put("h/b", "2")
        await client.delete("h/a")
        last = (await client.put("h/a", "3")).header.revision
        await client.compact(last)
        changes = [change async for change in client.history("h/", prefix=True)]
        assert [(c.event.type, c.event.kv.key, c.event.kv.value) for c in changes] == [
            ("PUT", b"h/a", b"1"),
            ("PUT", b"h/b", b"2"),
            ("DELETE", b"h/a", b""),
            ("PUT", b"h/a", b"3"),
        ]
        assert [c.revision for c in changes] == list(range(first, last + 1))
        assert changes == sorted(changes, key=lambda change: change.time_ns)
        assert {c.member_id for c in changes} <= {m.id for m in (await client.member_list()).members}
        some = [c async for c in client.history("h/a", from_revision=first + 1, limit=1)]
        assert [c.revision for c in some] == [first + 2]
        assert [c.revision async for c in client.history("h/a", to_revision=first)] == [first]


def test_prefix_end_increments_the_last_byte_below_0xff() -> None:
    assert prefix_end(b"a") == b"b"
    assert prefix_end(b"a\xff\xff") == b"b"
    assert prefix_end(b"\xff") == b"\0"
    assert prefix_end(b"") == b"\0"


@pytest.mark.slow
async def test_get_stream_reads_the_whole_range_at_one_revision(cluster: Cluster) -> None:
    async with Client(cluster.endpoints) as client:
        for number in range(40):
            await client.put(f"s/{number:02}", "old")
        stream = client.get_stream("s/", prefix=True, limit=35)
        if cluster.kind == "etcd":
            with pytest.raises(errors.ClientError):  # etcd 3.5 has no RangeStream RPC
                await anext(stream)
            return
        found = [await anext(stream)]
        await client.put("s/39", "new")
        await client.delete("s/20")
        found += [kv async for kv in stream]
        assert [(kv.key, kv.value) for kv in found] == [(b"s/%02d" % number, b"old") for number in range(35)]
        assert [kv.key async for kv in client.get_stream("s/38", from_key=True, keys_only=True)][:2] == [
            b"s/38",
            b"s/39",
        ]
