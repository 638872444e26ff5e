"""Arguments of the wrong type are rejected with an explanation before anything is sent."""

import pytest

from kvstore.client import Client, txn


@pytest.mark.parametrize(("data", "cause"), [({}, "not dict$"), (5, "not int; pass a number as text")])
def test_key_or_value_must_be_text_or_bytes(data, cause):
    for build in (txn.get, txn.increment, txn.value("k").equals, lambda value: txn.put("k", value)):
        with pytest.raises(TypeError, match=cause):
            build(data)


def test_buffers_and_none_are_accepted():
    assert txn.put(bytearray(b"k"), memoryview(b"v")) == txn.put("k", "v")
    assert txn.put("k", None) == txn.put("k", "")


@pytest.mark.parametrize("limit", ["1MB", 1e9, True])
async def test_quota_limit_must_be_an_integer(limit, tmp_path):
    async with Client([f"unix://{tmp_path}/none"]) as client:
        with pytest.raises(TypeError, match="max_bytes must be an integer"):
            await client.set_prefix_quota("a/", max_bytes=limit)
        with pytest.raises(TypeError, match="max_watches must be an integer"):
            await client.set_user_quota("ann", max_watches=limit)
