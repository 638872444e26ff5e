"""Tests the storage backend for the `limits` library against a real member."""

import asyncio
import os

import limits
import pytest
from limits.errors import ConfigurationError, StorageError
from limits.storage import storage_from_string

from kvstore.client import Client, SyncClient
from kvstore.contrib.limits import AsyncKvstoreStorage
from kvstore.contrib.limits.uris import read_settings
from tests.support.certificates import KeyFiles
from tests.support.waiting import until

STRATEGIES = pytest.mark.parametrize("strategy", ["fixed-window", "moving-window", "sliding-window-counter"])


def limiter(strategy, address, query=""):
    return limits.aio.strategies.STRATEGIES[strategy](storage_from_string(f"async+kvstore://{address}{query}"))


@pytest.mark.slow
@STRATEGIES
async def test_concurrent_hits_are_counted_exactly(kvstore, strategy):
    limiters = [limiter(strategy, kvstore) for _ in range(3)]
    item = limits.parse("25/hour")
    for allowed in (9, 3, 0):
        count = 3 if allowed == 9 else 8
        hits = await asyncio.gather(*(one.hit(item, "a", cost=2) for one in limiters * count))
        assert sum(hits) == allowed
    assert not await limiters[0].test(item, "a", cost=2)
    await limiters[1].clear(item, "a")
    assert (await limiters[2].get_window_stats(item, "a")).remaining == 25


@pytest.mark.slow
async def test_moving_window_expires_each_hit_separately(kvstore):
    moving = limiter("moving-window", kvstore)
    item = limits.parse("5/hour")
    assert [await moving.hit(item, cost=cost) for cost in (3, 3, 2, 0, 1)] == [True, False, True, True, False]
    async with Client(kvstore) as client:
        _, oldest, _ = (await client.get("limits/", prefix=True)).kvs
        await client.expire(oldest.key, 0.001)
    await until(lambda: moving.test(item))
    assert [await moving.hit(item, cost=cost) for cost in (4, 3, 1)] == [False, True, False]


@pytest.mark.slow
async def test_a_sliding_window_weighs_the_previous_period(kvstore):
    sliding = limiter("sliding-window-counter", kvstore)
    item = limits.parse("10/hour")
    assert await sliding.hit(item, cost=10)
    async with Client(kvstore) as client:
        (first,) = (await client.get("limits/", prefix=True)).kvs
        await client.expire(first.key, 0.45 * 3600)  # as if 1.55 hours had passed
        assert sum(await asyncio.gather(*(sliding.hit(item) for _ in range(12)))) == 6
        previous, _, current, ttl = await sliding.storage.get_sliding_window(item.key_for(), 3600)
        assert (previous, current, ttl) == (10, 6, pytest.approx(1.45 * 3600, abs=120))
        await client.delete(first.key)
    assert (await sliding.get_window_stats(item)).remaining == 4


@pytest.mark.slow
@STRATEGIES
async def test_limits_and_prefixes_are_separate_and_every_key_expires(kvstore, strategy):
    ours = limiter(strategy, kvstore)
    theirs = limiter(strategy, kvstore, "?key_prefix=other/")
    item = limits.parse("1/hour")
    names = ["a", "a/1/1/hour#moving/1", "a/1/1/hour", "\udc80\0ü"]
    assert all([await one.hit(item, name) for name in names for one in (ours, theirs)])
    await ours.clear(item, "a")
    await theirs.storage.reset()
    assert [await ours.hit(item, name) for name in names] == [True, False, False, False]
    async with Client(kvstore) as client:
        assert all([await client.ttl(kv.key) for kv in (await client.get("", prefix=True)).kvs])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_shares_the_storage(kvstore):
    storage = storage_from_string(f"kvstore://{kvstore}")
    assert storage.incr("key", 60) == 1
    if not (child := os.fork()):
        try:
            storage.incr("key", 60, amount=10)
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert storage.get("key") == 11


@pytest.mark.slow
def test_uri_credentials_are_used_and_errors_can_be_wrapped(kvstore):
    with SyncClient(kvstore) as client:
        client.auth.user_add("root", "p@ss?/")
        client.auth.user_grant_role("root", "root")
        client.auth.enable()
    assert storage_from_string(f"kvstore://root:p%40ss%3F%2F@{kvstore}/?timeout=30").check()
    anonymous = storage_from_string(f"kvstore://{kvstore}", wrap_exceptions=True)
    assert not anonymous.check()
    with pytest.raises(StorageError):
        anonymous.acquire_entry("key", 1, 60)


@pytest.mark.parametrize(
    ("rest", "text"),
    [
        ("", "at least one endpoint"),
        ("db1", "host:port"),
        ("db1:1/0", "key_prefix"),
        ("db1:1?key_prefix=", "cannot be empty"),
        ("db1:1?timout=1", "timout"),
        ("db1:1?timeout=soon", "timeout must be"),
        ("db1:1?ca_file=ca.pem", "kvstores"),
        ("me:sec?ret@db1:1", "percent-encode"),
    ],
)
def test_error_names_the_mistake_in_the_uri(rest, text):
    with pytest.raises(ConfigurationError, match=text):
        AsyncKvstoreStorage(f"async+kvstore://{rest}")


def test_uri_takes_a_folder_of_credentials(tmp_path):
    files = KeyFiles(tmp_path)
    tls = read_settings(f"kvstores://db1:1?credentials={files.root}", {}).client_options["tls"]
    assert (tls.ca_file, tls.cert_file, tls.key_file) == (files.ca, files.client.cert, files.client.key)
    with pytest.raises(ValueError, match="credentials needs the scheme kvstores"):
        read_settings(f"kvstore://db1:1?credentials={files.root}", {})


def test_error_names_a_missing_certificate_file(tmp_path):
    with pytest.raises(ConfigurationError, match="missing"):
        storage_from_string("kvstores://db1:1", ca_file=tmp_path / "missing")
