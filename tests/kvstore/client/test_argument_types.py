"""Arguments of the wrong type are rejected with an explanation before anything is sent."""

from operator import eq, ge, gt, le, lt, ne

import pytest

from kvstore.client import Client, txn


@pytest.mark.parametrize(
    ("data", "cause"), [({}, "not dict$"), (None, "not NoneType$"), (5, "not int; pass a number as text")]
)
def test_key_or_value_must_be_text_or_bytes(data, cause):
    for build in (txn.get, txn.increment, txn.value("k").equals, lambda value: txn.put("k", value)):
        with pytest.raises(TypeError, match=cause):
            build(data)


def test_buffers_are_accepted():
    assert txn.put(bytearray(b"k"), memoryview(b"v")) == txn.put("k", "v")


def test_none_does_not_select_all_keys():
    with pytest.raises(TypeError, match="not NoneType"):
        txn.delete(None, prefix=True)


@pytest.mark.parametrize("target", [txn.value("k"), txn.version("k")], ids=["value", "number"])
@pytest.mark.parametrize(
    ("compare", "method"),
    [(eq, "equals"), (ne, "not_equals"), (gt, "greater"), (ge, "greater"), (lt, "less"), (le, "less")],
)
def test_operator_names_the_method_to_call(target, compare, method):
    with pytest.raises(TypeError, match=rf"\.{method}\("):
        compare(target, 1)


@pytest.mark.parametrize("limit", ["1MB", 1e9, True])
async def test_quota_limit_must_be_an_integer(limit, tmp_path):
    async with Client([f"unix://{tmp_path}/none"]) as client:
        with pytest.raises(TypeError, match="max_bytes must be an integer"):
            await client.set_prefix_quota("a/", max_bytes=limit)
        with pytest.raises(TypeError, match="max_watches must be an integer"):
            await client.set_user_quota("ann", max_watches=limit)
