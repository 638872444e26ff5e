"""Tests which endpoints a client uses after it has read lists of members."""

import pytest

from kvstore.client import Client
from kvstore.pb.rpc_pb2 import MemberListResponse


@pytest.mark.parametrize(
    ("given", "failing", "lists", "used"),
    [
        pytest.param("a", "a", "ABC ABCD", "a", id="a voter that is down"),
        pytest.param("abc", "", "ABC aBCD", "bcd", id="a replaced voter"),
        pytest.param("abc", "", "ABC aBCD abcDEF abcdefGHI", "ghi", id="two generations"),
        pytest.param("ab", "", "ABC aBCD ABCd", "abc", id="a voter that returns"),
        pytest.param("ab", "a", "aBCD", "bcd", id="a voter that was replaced before the start"),
        pytest.param("pa", "p", "ABC aBCD", "pbcd", id="a proxy beside a member"),
        pytest.param("p", "p", "ABC", "p", id="only a proxy"),
        pytest.param("ar", "", "ABCr aBCDr", "rbcd", id="a read replica beside a voter"),
        pytest.param("r", "r", "ABCr aBCDr", "r", id="only a read replica"),
    ],
)
async def test_endpoints_follow_the_voters(given: str, failing: str, lists: str, used: str) -> None:
    """Each letter is a host. In a list of members, the capitals are the voters."""
    async with Client([f"{host}:1" for host in given]) as client:
        pool = client._pool
        for host in failing:
            pool.failed(pool.endpoint_at(f"{host}:1"))
        for hosts in lists.split():
            members = [{"clientURLs": [f"http://{host.lower()}:1"], "isLearner": host.islower()} for host in hosts]
            client._membership._apply(pool, MemberListResponse(header={"cluster_id": 1}, members=members))
        async with client._connect_again() as forked:
            for endpoints in (pool.endpoints, forked._pool.endpoints):
                assert "".join(endpoint.url.removeprefix("http://")[0] for endpoint in endpoints) == used
