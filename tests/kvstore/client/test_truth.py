"""A result is true only if the call has found or done what was asked, on etcd and on kvstore."""

import pytest

from kvstore.client import Client, SyncClient, txn
from tests.kvstore.client.clusters import Cluster

pytestmark = pytest.mark.slow

# The arguments of a get, and its truth while only the key "truth/a" exists, with an empty value.
GETS = [
    ("truth/a", {}, True),
    ("truth/b", {}, False),
    ("truth/", {"prefix": True, "keys_only": True}, True),
    ("truth/", {"prefix": True, "count_only": True}, True),
    ("truth/b", {"prefix": True, "count_only": True}, False),
    ("truth/", {"prefix": True, "min_mod_revision": 2**40}, False),  # `count` ignores the filter
]
EXISTS = txn.version("truth/a").greater(0)
IS_MISSING = txn.version("truth/a").equals(0)
READS = [txn.get(key, **options) for key, options, _ in GETS]
TRUTHS = [truth for _, _, truth in GETS]


async def test_truth_of_gets_and_transactions(cluster: Cluster) -> None:
    async with Client(cluster.endpoints) as client:
        await client.put("truth/a", "")
        assert [bool(await client.get(key, **options)) for key, options, _ in GETS] == TRUTHS
        assert await client.txn([EXISTS])
        failed = await client.txn([IS_MISSING], [txn.get("truth/b")], [txn.txn([EXISTS], READS), *READS])
    nested, *reads = failed.responses
    assert (bool(failed), bool(nested)) == (False, True)
    assert list(map(bool, reads)) == list(map(bool, nested.responses)) == TRUTHS


def test_truth_with_the_blocking_client(cluster: Cluster) -> None:
    with SyncClient(cluster.endpoints) as client:
        client.put("truth/a", "")
        assert [bool(client.get(key, **options)) for key, options, _ in GETS] == TRUTHS
        assert (bool(client.txn([EXISTS])), bool(client.txn([IS_MISSING]))) == (True, False)
        with pytest.raises(TypeError, match="not NoneType"):
            client.put("truth/a", None)
