"""Tests the LangGraph and py-key-value backends beyond those libraries' suites (tests/compat/backends)."""

import asyncio
import itertools
import operator
import os
import pickle
from collections.abc import Iterator
from typing import Annotated, TypedDict
from uuid import uuid4

import pytest
from key_value.aio.errors import (
    DeserializationError,
    InvalidTTLError,
    KeyValueStoreError,
    SerializationError,
    StoreConnectionError,
    ValueTooLargeError,
)
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.serde.types import ERROR
from langgraph.store.base import GetOp, PutOp
from langgraph.store.memory import InMemoryStore

from kvstore.client import Client, SyncClient
from kvstore.client.errors import (
    DataLoss,
    DeadlineExceeded,
    InvalidRequest,
    NotConnected,
    QuotaExceeded,
    RateLimited,
    RequestTooLarge,
)
from kvstore.contrib import keyvalue
from kvstore.contrib.langgraph import KvstoreSaver, KvstoreStore, records
from tests.support.cluster import Cluster
from tests.support.waiting import until, wait_for

pytestmark = pytest.mark.slow

REQUEST_BYTES = 16_384
TXN_OPS = 24
LARGE = 5 * REQUEST_BYTES
TEXTS = ["", "%", "%25", "/", "a", "a/", "a/b", "a%2Fb", "a\0", "ä😀", "\ud800", "\U0010ffff"]


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    flags = [f"--max-request-bytes={REQUEST_BYTES}", f"--max-txn-ops={TXN_OPS}"]
    with Cluster(1, tmp_path_factory.mktemp("cluster"), flags=flags) as cluster:
        yield cluster.members[0].target


@pytest.fixture
def client(address: str) -> Iterator[SyncClient]:
    with SyncClient(address, timeout=30) as client:
        client.delete("", prefix=True)
        yield client


@pytest.fixture
def saver(client: SyncClient) -> KvstoreSaver:
    return KvstoreSaver(client)


@pytest.fixture
def keys_read(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """A list that records the keys that the backends read."""
    keys = []
    get = Client.get

    async def counting(self, *args, **options):
        assert options.get("order") != "descend"  # a descending sort would make the member read the whole range
        result = await get(self, *args, **options)
        keys.extend(kv.key for kv in result.kvs)
        return result

    monkeypatch.setattr(Client, "get", counting)
    return keys


def before_call(monkeypatch, method, key_part, action):
    """Run `action` once, before the first call of a `Client` method whose key contains `key_part`."""
    original = getattr(Client, method)
    actions = [action]

    async def intercepted(self, key, *args, **options):
        if key_part in key and actions:
            await asyncio.to_thread(actions.pop())
        return await original(self, key, *args, **options)

    monkeypatch.setattr(Client, method, intercepted)


def keys(client, prefix=""):
    return [kv.key for kv in client.get(prefix, prefix=True, keys_only=True).kvs]


def parts(client):
    return keys(client, "langgraph/checkpoints/parts/")


def config(thread="t", namespace="", **more):
    return {"configurable": {"thread_id": thread, "checkpoint_ns": namespace, **more}}


def put(saver, id_, value=None, at=None, **metadata):
    checkpoint = empty_checkpoint() | {"id": id_, "channel_values": {"value": value}}
    return saver.put(at or config(), checkpoint, metadata, {})


def value_of(saver, at=None):
    found = saver.get_tuple(at or config())
    return found and found.checkpoint["channel_values"]["value"]


def ids(found):
    return [one.checkpoint["id"] for one in found]


# ---- the checkpointer ----


def test_checkpoint_can_have_more_parts_than_a_txn_has_operations(saver, client):
    value = os.urandom((TXN_OPS + 1) * REQUEST_BYTES)
    put(saver, "1", value, note="x" * LARGE)
    assert value_of(saver) == value
    assert ids(saver.list(config(), filter={"note": "x" * LARGE})) == ["1"]
    assert ids(saver.list(config(), filter={"note": "y"})) == []
    assert {client.ttl(key) for key in parts(client)} == {None}

    put(saver, "1", "small")
    assert value_of(saver) == "small"
    assert parts(client) == []


def test_many_and_large_pending_writes_are_returned_in_order(saver, client):
    at = put(saver, "1")
    writes = [(f"channel {number}", os.urandom(500)) for number in range(200)]
    saver.put_writes(at, writes, "large", "~")
    for number in range(70):  # more than a page
        saver.put_writes(at, [("c", number)], f"task {100 - number}", f"path {number:02}")
    found = [write[1:] for write in saver.get_tuple(at).pending_writes]
    assert found == [("c", number) for number in range(70)] + writes

    saver.delete_thread("t")
    assert keys(client) == []


async def test_repeated_put_writes_keeps_regular_writes_and_replaces_error_writes(saver):
    at = put(saver, "1")
    await saver.aput_writes(at, [("a", 1), (ERROR, "first")], "task")
    await asyncio.gather(
        saver.aput_writes(at, [("a", 2), ("b", 2)], "task"), saver.aput_writes(at, [(ERROR, "second")], "task")
    )
    assert [write[1:] for write in saver.get_tuple(at).pending_writes] == [(ERROR, "second"), ("a", 1), ("b", 2)]


def test_an_upload_that_is_too_slow_fails_and_expires(saver, client, monkeypatch):
    put(saver, "1", "old")
    complete = keys(client)
    monkeypatch.setattr(records, "UPLOAD_SECONDS", 0.2)
    monkeypatch.setattr(records, "monotonic", itertools.count().__next__)
    with pytest.raises(DeadlineExceeded, match="upload"):
        put(saver, "2", os.urandom(LARGE))
    assert value_of(saver) == "old"
    wait_for(lambda: keys(client) == complete)


@pytest.mark.parametrize("limit", [{"max_bytes": LARGE // 2}, {"max_keys": 3}])
def test_a_refused_upload_leaves_no_parts(saver, client, limit):
    client.set_prefix_quota("langgraph/", **limit)
    try:
        with pytest.raises(QuotaExceeded):
            put(saver, "1", os.urandom(LARGE))
        assert not keys(client)
    finally:
        client.remove_prefix_quota("langgraph/")


def test_parts_are_kept_if_the_write_of_their_record_succeeds_but_reports_an_error(saver, monkeypatch):
    original = Client.txn
    value = os.urandom(LARGE)

    async def refused_repeat(self, when=(), then=(), *args, **options):
        result = await original(self, when, then, *args, **options)
        if then:
            raise RateLimited("only the repeat was refused")
        return result

    monkeypatch.setattr(Client, "txn", refused_repeat)
    with pytest.raises(RateLimited):
        put(saver, "1", value)
    assert value_of(saver) == value


def test_crashed_upload_is_invisible_to_readers(saver, client, monkeypatch):
    def crash():
        raise ConnectionAbortedError

    put(saver, "1", "old")
    before_call(monkeypatch, "put", b"/00000002", crash)
    with pytest.raises(ConnectionAbortedError):
        put(saver, "2", os.urandom(LARGE))
    assert value_of(saver) == "old"
    assert [0 < client.ttl(key) <= 600 for key in parts(client)] == [True, True]


@pytest.mark.parametrize("rival", [lambda saver: saver.delete_thread("t"), lambda saver: put(saver, "1", b"r" * LARGE)])
def test_upload_restarts_if_its_parts_are_deleted(saver, client, monkeypatch, rival):
    value = os.urandom(LARGE)
    before_call(monkeypatch, "put", b"/00000002", lambda: rival(saver))
    put(saver, "1", value)
    assert value_of(saver) == value
    assert len({key.split(b"/")[-2] for key in parts(client)}) == 1


def test_read_restarts_if_the_checkpoint_is_replaced_or_deleted_meanwhile(saver, monkeypatch):
    put(saver, "1", os.urandom(2 * LARGE))  # the second page of the checkpoint's parts begins after part 7
    newer = os.urandom(2 * LARGE)
    before_call(monkeypatch, "get", b"/00000007", lambda: put(saver, "1", newer))
    assert value_of(saver) == newer
    before_call(monkeypatch, "get", b"/00000007", lambda: saver.delete_thread("t"))
    assert value_of(saver) is None


def test_missing_part_raises_data_loss(saver, client):
    put(saver, "1", os.urandom(LARGE))
    client.delete(parts(client)[1])
    with pytest.raises(DataLoss, match="parts"):
        value_of(saver)


def test_thread_ids_and_namespaces_can_be_any_string(saver, client):
    places = [(text, "") for text in TEXTS] + [("t", text) for text in TEXTS]
    for number, place in enumerate(places):
        put(saver, "1", number + 1, config(*place))
    assert [value_of(saver, config(*place)) for place in places] == list(range(1, len(places) + 1))
    listed = [one.config["configurable"] for one in saver.list(None)]
    assert sorted((one["thread_id"], one["checkpoint_ns"]) for one in listed) == sorted(places)
    for left, text in reversed(list(enumerate(TEXTS))):
        saver.delete_thread(text)
        assert len(keys(client)) == 3 * (len(TEXTS) + left)


def test_thread_ids_need_not_be_strings(saver):
    for thread in (0, uuid4()):
        put(saver, "1", "found", config(thread))
        assert value_of(saver, config(str(thread))) == "found"
        assert ids(saver.list(config(thread))) == ["1"]


def test_checkpoints_are_listed_newest_first_across_namespaces(saver):
    for id_, namespace in [("a", ""), ("ab", "child"), ("b", ""), ("aa", ""), ("ä", "child")]:
        put(saver, id_, at=config("t", namespace))
    thread = {"configurable": {"thread_id": "t"}}
    assert ids(saver.list(thread)) == ["ä", "b", "ab", "aa", "a"]
    assert ids(saver.list(thread, before=config(checkpoint_id="ab"))) == ["aa", "a"]
    assert ids(saver.list(None, before=config(checkpoint_id="aa"))) == ["a"]
    assert ids(saver.list(config(checkpoint_id="a"))) == ["a"]
    assert ids(saver.list(config(), limit=0)) == []


def test_listing_reads_only_the_checkpoints_that_it_returns(saver, keys_read):
    for number in range(30):
        put(saver, f"{number:02}", step=number)
    assert ids(saver.list(config(), before=config(checkpoint_id="20"), limit=2)) == ["19", "18"]
    assert saver.get_tuple(config()).checkpoint["id"] == "29"
    assert len(keys_read) == 2 * 3
    keys_read.clear()
    assert ids(saver.list(config(), filter={"step": 3})) == ["03"]
    assert len([key for key in keys_read if b"/records/" in key]) == 1


def test_copied_thread_is_independent_and_deleting_its_run_removes_all_keys(saver, client):
    value = os.urandom(LARGE)
    saver.put_writes(put(saver, "1", value, run_id="run"), [("c", value)], "task")
    saver.copy_thread("t", "copy")
    saver.delete_thread("t")
    assert value_of(saver, config("copy")) == value
    assert saver.get_tuple(config("copy")).pending_writes == [("task", "c", value)]
    saver.delete_for_runs(["run"])
    assert keys(client) == []


def test_pruning_keeps_what_a_delta_channel_needs(saver):
    pytest.importorskip("langgraph.channels.delta", reason="the oldest supported LangGraph has no delta channels")
    from langgraph.channels import DeltaChannel
    from langgraph.graph import START, StateGraph

    class State(TypedDict):
        log: Annotated[list, DeltaChannel(lambda log, writes: sum(writes, log), snapshot_frequency=5)]
        turns: Annotated[int, operator.add]

    builder = StateGraph(State).add_node("echo", lambda state: {"log": ["echo"], "turns": 1}).add_edge(START, "echo")
    graph = builder.compile(checkpointer=saver)
    for number in range(4):
        graph.invoke({"log": [number]}, config())
    saver.prune(["t"])
    assert 1 < len(list(saver.list(config()))) < 12
    assert graph.get_state(config()).values == {"log": [0, "echo", 1, "echo", 2, "echo", 3, "echo"], "turns": 4}


def test_saver_rejects_invalid_arguments_with_a_clear_error(saver, address):
    with pytest.raises(TypeError, match="list of ids"):
        saver.prune("thread", strategy="delete")
    with pytest.raises(ValueError, match="strategy"):
        saver.prune(["t"], strategy="all")
    with pytest.raises(TypeError, match="SyncClient"):
        KvstoreSaver(Client(address))
    with pytest.raises(ValueError, match="prefix"):
        KvstoreSaver(address, prefix="")


# ---- LangGraph's store ----


def names(items):
    return [(item.namespace, item.key) for item in items]


def test_numbers_and_numeric_strings_are_ordered_as_in_langgraphs_own_store(client):
    ours = KvstoreStore(client)
    theirs = InMemoryStore()
    values = [9, "9", 10, "10", 9.5, "-1e2", True]
    for store in (ours, theirs):
        store.batch([PutOp(("n",), str(at), {"n": value}) for at, value in enumerate(values)])
    for name, operand in itertools.product(["$eq", "$ne", "$gt", "$gte", "$lt", "$lte"], values):
        wanted = {"n": {name: operand}}
        assert names(ours.search(("n",), filter=wanted)) == names(theirs.search(("n",), filter=wanted)), wanted
    ours.put(("dates",), "k", {"day": "2026-03-01"})
    assert ours.search(("dates",), filter={"day": {"$gt": "2026-02-28"}})


def test_store_returns_the_same_results_as_langgraphs_in_memory_store(client):
    ours = KvstoreStore(client)
    theirs = InMemoryStore()
    namespaces = [("a",), ("a", "b"), ("a", "b", "c"), ("a", "c"), ("ab",), ("b", "b", "c"), ("b", "x", "c", "d")]
    items = [PutOp(one, str(n), {"n": n, "in": {"list": [n, 1]}}) for one in namespaces for n in range(3)]
    for store in (ours, theirs):
        store.batch(items)
    for prefix in (None, ("a",), ("a", "b"), ("*", "b"), ("b", "*", "c"), ("z",)):
        for suffix in (None, ("c",), ("b", "*")):
            for more in ({}, {"max_depth": 1}, {"max_depth": 2, "offset": 1, "limit": 2}):
                query = {"prefix": prefix, "suffix": suffix, **more}
                assert ours.list_namespaces(**query) == theirs.list_namespaces(**query), query
    filters = [None, {"n": 1}, {"n": {"$gt": 0, "$ne": 2}}, {"n": {"$lte": 1}}, {"in": {"list": [2, 1]}}, {"x": None}]
    for prefix in ((), ("a",), ("a", "b")):
        for wanted in filters:
            for page in ({}, {"offset": 2, "limit": 3}, {"offset": 50}, {"limit": 0}):
                expected = names(theirs.search(prefix, filter=wanted, **page)) if page.get("limit", 1) else []
                assert names(ours.search(prefix, filter=wanted, **page)) == expected, (prefix, wanted, page)
    assert ours.search((), filter={"missing": {"$gt": 1}}) == []
    with pytest.raises(ValueError, match=r"\$like"):
        ours.search(("empty",), filter={"n": {"$like": 1}})


async def test_item_namespaces_and_keys_can_be_any_string(client):
    store = KvstoreStore(client)
    places = [((label,), key) for label in TEXTS for key in ("", "/")] + [(("a", "b"), key) for key in TEXTS]
    await store.abatch(PutOp(*place, {"place": repr(place)}) for place in places)
    found = await store.abatch(GetOp(*place) for place in places)
    assert [item.value["place"] for item in found] == list(map(repr, places))
    assert sorted(names(await store.asearch((), limit=100))) == sorted(places)
    assert sorted(await store.alist_namespaces()) == sorted({namespace for namespace, _ in places})


def test_an_update_keeps_the_time_of_creation_and_a_bad_batch_writes_nothing(client):
    store = KvstoreStore(client)
    store.put(("a",), "k", {"n": 1})
    first = store.get(("a",), "k")
    store.put(("a",), "k", {"n": 2})
    for bad, error in [(PutOp(("a",), "x", {"n": object()}), TypeError), (PutOp(("a",), "x", {}, ttl=0), ValueError)]:
        with pytest.raises(error):
            store.batch([PutOp(("a",), "k", None), bad])
    second = store.get(("a",), "k")
    assert (second.value, second.created_at) == ({"n": 2}, first.created_at)
    assert second.updated_at > first.updated_at


def test_store_rejects_invalid_ttl_settings_with_a_clear_error(client):
    with pytest.raises(TypeError, match="default_ttl"):
        KvstoreStore(client, ttl=60)
    with pytest.raises(ValueError, match="no setting 'default'"):
        KvstoreStore(client, ttl={"default": 60})
    KvstoreStore(client, ttl={"default_ttl": 60, "refresh_on_read": False, "sweep_interval_minutes": 5})


def test_search_ignores_a_query_like_langgraphs_store_without_an_index(client):
    ours, theirs = KvstoreStore(client), InMemoryStore()
    for store in (ours, theirs):
        store.put(("a",), "diet", {"likes": "rice"})
    with pytest.warns(UserWarning, match="no semantic search"):
        found = ours.search(("a",), query="pasta")
    assert [item.key for item in found] == [item.key for item in theirs.search(("a",), query="pasta")] == ["diet"]


def test_items_expire_unless_they_are_read(client):
    store = KvstoreStore(client, ttl={"default_ttl": 60})
    store.put(("a",), "k", {})
    (key,) = keys(client)
    for read in (lambda **how: store.get(("a",), "k", **how), lambda **how: store.search(("a",), **how)):
        client.expire(key, 100)
        read(refresh_ttl=False)
        assert client.ttl(key) <= 100
        read()
        assert 3000 < client.ttl(key) <= 3600
    store.put(("a",), "k", {}, ttl=None)
    assert client.ttl(key) is None
    store.put(("a",), "k", {}, ttl=0.001)
    wait_for(lambda: store.list_namespaces() == [])


def test_listing_and_searching_read_few_keys_beyond_their_results(client, keys_read):
    store = KvstoreStore(client)
    store.batch(PutOp((label,), str(number), {}) for label in "abc" for number in range(70))
    assert store.list_namespaces() == [("a",), ("b",), ("c",)]
    assert len(store.search(("b",), limit=3)) == 3
    assert len(keys_read) < 12


# ---- py-key-value ----


async def test_collection_names_and_keys_can_be_any_string(address, client):
    client.put("keyvalue2/other", "stays")
    async with keyvalue.KvstoreStore(address, prefix="keyvalue") as store:
        collections = [text for text in TEXTS if text]  # the library replaces "" with its default collection
        for collection in collections:
            await store.put_many(TEXTS, [{"at": [collection, key]} for key in TEXTS], collection=collection)
        assert sorted(await store.collections()) == sorted(collections)
        assert await store.destroy_collection("a")
        assert sorted(await store.keys("a/")) == sorted(TEXTS)
        assert len(await store.keys("a/", limit=2)) == len(await store.collections(limit=2)) == 2
        assert await store.get_many(TEXTS, collection="a/b") == [{"at": ["a/b", key]} for key in TEXTS]
        await store.destroy()
    assert keys(client) == [b"keyvalue2/other"]


async def test_listing_without_a_limit_is_complete(address, client, monkeypatch):
    monkeypatch.setattr("kvstore.contrib.key_paths.PAGE_KEYS_WITHOUT_VALUES", 2)
    async with keyvalue.KvstoreStore(address) as store:
        for collection, names in (("a", ["1", "2", "3"]), ("b", ["1", "2"]), ("c", ["1"])):
            await store.put_many(names, [{}] * len(names), collection=collection)
        assert await store.keys("b") == await store.keys("a", limit=2) == ["1", "2"]
        assert await store.keys("a") == ["1", "2", "3"]
        assert await store.collections() == ["a", "b", "c"]


async def test_batches_can_exceed_the_limits_of_a_txn(address, client):
    many = [str(number) for number in range(100)]
    async with keyvalue.KvstoreStore(address) as store:
        with pytest.raises(SerializationError):
            await store.put_many(["good", "bad"], [{}, {"value": object()}])
        assert keys(client) == []
        await store.put_many([*many, "0"], [{"text": key * 200} for key in [*many, "last"]])
        assert await store.get_many(["0", "99", "none"]) == [{"text": "last" * 200}, {"text": "99" * 200}, None]
        assert await store.delete_many([*many, "0", "none"]) == 100


async def test_the_cluster_deletes_expired_entries(address, client):
    async with keyvalue.KvstoreStore(address) as store:
        await store.put("kept", {}, ttl=100)
        await store.put("kept", {})
        await store.put("brief", {}, ttl=1e-9)
        await store.put_many(["short"], [{}], ttl=0.05)
        await until(lambda: keys(client) == [b"keyvalue/default_collection/kept"])
        assert client.ttl(keys(client)[0]) is None


async def test_the_store_closes_only_its_own_client(address, client):
    async with Client(address) as shared:
        async with keyvalue.KvstoreStore(shared) as store:
            await store.put("k", {})
        assert (await shared.get("", prefix=True)).count == 1
    store = keyvalue.KvstoreStore(address)
    for _ in range(2):
        async with store:
            assert await store.get("k") == {}
            own = store._client
        assert own._pool.is_closed


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_event_loops_and_forked_processes_share_the_stores(address, client):
    entries = keyvalue.KvstoreStore(address)
    items = KvstoreStore(address)

    async def write(name):
        async with asyncio.timeout(30):
            await entries.put(name, {})
            await items.aput(("n",), name, {})

    asyncio.run(write("closed loop"))
    with asyncio.Runner() as runner:
        runner.run(write("open loop"))
        if not (child := os.fork()):
            try:
                asyncio.run(write("child"))
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        runner.run(write("after the fork"))
    assert len(keys(client)) == 8


async def test_errors_are_instances_of_both_the_librarys_and_the_clients_classes(address, client, tmp_path):
    client.put("keyvalue/default_collection/binary", b"\xff")
    store = keyvalue.KvstoreStore(address)
    absent = keyvalue.KvstoreStore(f"unix://{tmp_path}/s", timeout=0.05)
    client.set_prefix_quota("keyvalue/full/", max_bytes=1)
    async with store, absent:
        for call, theirs, ours in (
            (absent.keys(), StoreConnectionError, NotConnected),
            (store.put("k", {"text": "x" * LARGE}), ValueTooLargeError, RequestTooLarge),
            (store.put("k", {"text": "x" * 3_000_000}), ValueTooLargeError, RequestTooLarge),
            (store.put("k", {}, ttl=4e9), InvalidTTLError, InvalidRequest),
            (store.put("k", {}, collection="full"), KeyValueStoreError, QuotaExceeded),
            (store.get_many(["binary"]), DeserializationError, UnicodeDecodeError),
        ):
            with pytest.raises(theirs) as raised:
                await call
            copy = pickle.loads(pickle.dumps(raised.value))
            assert isinstance(copy, ours)
            assert str(copy) == str(raised.value) != ""
