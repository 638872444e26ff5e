"""Several writes of one key in a transaction have the effect of separate calls, or raise `InvalidOption`."""

import asyncio
from itertools import product

import pytest

from kvstore.client import errors, txn
from kvstore.client.types import ExpireResult, PutResult, TxnResult
from kvstore.tasks import App, Change, InvalidOption
from tests.kvstore.store.services.member import RunningMember

LEASE = 7

# For each call: the method of `Change`, and the arguments that follow the key.
CALLS = {
    "put": ("put", {"value": "1"}),
    "put with a TTL": ("put", {"value": "2", "ttl": 2000}),
    "put that keeps the TTL": ("put", {"value": "3", "keep_ttl": True}),
    "put that keeps the value": ("put", {"ignore_value": True}),
    "put that keeps the lease": ("put", {"value": "4", "ignore_lease": True}),
    "put with a lease": ("put", {"value": "5", "lease": LEASE}),
    "put of text": ("put", {"value": "text"}),
    "delete": ("delete", {}),
    "delete a prefix": ("delete", {"prefix": True}),
    "delete to the end": ("delete", {"from_key": True}),
    "increment": ("increment", {"ttl": 3000}),
    "increment within bounds": ("increment", {"by": 2, "minimum": 0, "maximum": 4}),
    "decrement within bounds": ("increment", {"by": -2, "minimum": 0, "maximum": 4}),
    "expire": ("expire", {"ttl": 4000}),
    "persist": ("expire", {"ttl": None}),
    "get": ("get", {}),
    "nested get": ("txn", {}),
}
STORED = {
    "missing": None,
    "number": {"value": "3", "ttl": 5000, "lease": LEASE},
    "text": {"value": "text"},
}


@pytest.fixture
async def app(tmp_path):
    async with RunningMember(tmp_path / "state") as member, App(member.url, timeout=60) as app:
        yield app


@pytest.mark.filterwarnings("ignore:keep_ttl found")
async def test_keep_ttl_option_keeps_a_ttl_set_earlier_in_the_transaction(app):
    async with app.transaction() as change:
        change.put("key", "1", keep_ttl=True)
        change.expire("key", 400)
        change.put("key", "2", keep_ttl=True)
    assert (await app.client.get("key")).value == b"2"
    assert 300 < await app.client.ttl("key") <= 400


@pytest.mark.parametrize("later", [Change.put, Change.delete])
@pytest.mark.parametrize(
    ("earlier", "options"),
    [
        (Change.increment, {"by": -5, "minimum": 0}),
        (Change.increment, {"maximum": 0}),
        (Change.increment, {}),
        (Change.put, {"ignore_value": True}),
        (Change.put, {"ignore_lease": True}),
    ],
)
def test_write_with_a_condition_cannot_be_replaced(earlier, options, later):
    change = Change()
    earlier(change, "key", **options)
    before = change.request()
    with pytest.raises(InvalidOption, match="key"):
        later(change, "key")
    assert change.request() == before


async def test_replaced_write_keeps_its_position_in_the_responses(app):
    async with app.transaction() as change:
        change.put("c", "1")
        change.increment("a", 1)
        change.increment("b", 10)
        change.put("c", "2")
        change.increment("a", 2)
    put, a, b = change.result.responses
    assert (type(put), a.value, b.value) == (PutResult, 3, 10)


@pytest.mark.parametrize(
    "names",
    [
        ("put", "delete", "put with a TTL"),
        ("put with a lease", "put with a lease", "put", "delete"),
        ("put", "delete to the end", "put"),
        ("delete", "delete a prefix", "delete"),
        ("put", "expire", "put", "expire"),
        ("increment", "expire", "increment", "expire"),
        ("increment within bounds", "decrement within bounds", "increment within bounds"),
    ],
)
def test_common_repeated_writes_are_accepted(names):
    assert is_accepted(names)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("length", "stored"),
    [
        *[(2, stored) for stored in STORED],
        pytest.param(3, "number", marks=pytest.mark.long),
        pytest.param(3, "missing", marks=pytest.mark.long),
        pytest.param(3, "text", marks=pytest.mark.long),
    ],
)
@pytest.mark.filterwarnings("ignore:keep_ttl found")
async def test_every_sequence_of_calls_on_one_key_matches_separate_calls_or_is_refused(app, length, stored):
    await app.client.lease_grant(3600, LEASE)

    async def compare(number, names):
        key = f"{number:06}/"
        expected = await outcome(app, key, stored, call_one_by_one, names)
        assert await outcome(app, key, stored, call_in_transaction, names) == expected, names

    accepted = list(enumerate(filter(is_accepted, product(CALLS, repeat=length))))
    await asyncio.gather(*[compare(number, names) for number, names in accepted if "delete to the end" not in names])
    for number, names in accepted:
        if "delete to the end" in names:  # it would delete the keys of concurrent sequences
            await compare(len(accepted) + number, names)


def add(change, key, name):
    method, options = CALLS[name]
    if method == "txn":
        change.txn(then=[txn.get(key)])
    else:
        getattr(change, method)(key, **options)


def is_accepted(names):
    change = Change()
    try:
        for name in names:
            if name != "get":
                add(change, "key", name)
    except InvalidOption:
        return False
    return True


async def outcome(app, key, stored, call, names):
    """Return the class of the error, or else what the calls have read and the key's final value, lease and TTL."""
    client = app.client
    await client.txn(then=[txn.put(key, **STORED[stored]) if STORED[stored] else txn.delete(key)])
    try:
        reads, responses = await call(app, key, names)
    except (errors.OutOfBounds, errors.NotANumber, errors.KeyNotFound) as error:
        return type(error)
    found, left = (await client.txn(then=[txn.get(key), txn.ttl(key)])).responses
    reads += [read for response in responses for read in reads_in(response)]
    return reads, [(kv.value, kv.lease) for kv in found.kvs], round(left.ttl or 0, -3)


def reads_in(response):
    """Return what a response says about the key as it was at that step."""
    if isinstance(response, TxnResult):
        return [response.responses[0].value]
    return [response.exists] if isinstance(response, ExpireResult) else []


async def call_in_transaction(app, key, names):
    reads = []
    async with app.transaction() as change:
        for name in names:
            if name == "get":
                reads.append(await change.aget(key))
            else:
                add(change, key, name)
    assert change.succeeded
    return reads, change.result.responses


async def call_one_by_one(app, key, names):
    reads = []
    responses = []
    for name in names:
        method, options = CALLS[name]
        if method == "get":
            reads.append((await app.client.get(key)).value)
        else:
            operation = txn.txn(then=[txn.get(key)]) if method == "txn" else getattr(txn, method)(key, **options)
            responses += (await app.client.txn(then=[operation])).responses
    return reads, responses
