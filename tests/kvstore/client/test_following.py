"""Tests which endpoints a client uses after it has read lists of members, and where it sends its credentials."""

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
from grpc import StatusCode
from grpc.aio import AioRpcError, Metadata

from kvstore.client import Client
from kvstore.client.calls import membership
from kvstore.client.errors import Compacted, UnrelatedCluster
from kvstore.client.watch_hub import _Stream
from kvstore.errors import INVALID_AUTH_TOKEN
from kvstore.pb.peer_pb2 import FeaturesResponse
from kvstore.pb.rpc_pb2 import AuthenticateResponse, MemberListResponse, RangeResponse, WatchResponse

LOGIN = {"user": "ann", "password": "secret"}


def failure(code: StatusCode, message: str = "") -> AioRpcError:
    return AioRpcError(code, Metadata(), Metadata(), message)


def other_cluster(method: str) -> object:
    if method == "Features":
        return FeaturesResponse(header={"cluster_id": 2}, origin=2, epoch=2)
    raise failure(StatusCode.UNAUTHENTICATED, INVALID_AUTH_TOKEN.message)


def other_service(method: str) -> object:
    raise failure(StatusCode.UNIMPLEMENTED)


class Hosts:
    """Stands in for the network. Each letter is a host."""

    def __init__(self) -> None:
        self.members = ""
        self.down = ""
        self.foreign: dict[str, Callable[[str], object]] = {}
        self.has_features = True
        self.has_epoch = True
        self.others = ""  # the voters of another cluster
        self.other_origin = 1  # the same as the first cluster's, so it is a restore
        self.other_has_quorum = True
        self.now = 0.0
        self.got_credentials: set[str] = set()

    async def poll(self, client: Client, states: str) -> None:
        """Poll once in each state. In "aBC-a", B and C are voters, and a is a learner that is down.

        Polls are 20 seconds apart, so the third that gets no response ends the client's wait for its cluster.
        """
        for state in states.split():
            self.now += 20
            self.members, _, self.down = state.partition("-")
            await client._membership._poll(client._pool)

    async def call(self, host: str, method: str, request: Any, metadata: object = None, **_: object) -> object:
        if host in self.down:
            raise failure(StatusCode.UNAVAILABLE)
        if metadata or method == "Authenticate":
            self.got_credentials.add(host)
        if host in self.others.lower():
            if method == "Features" and request.linearizable and not self.other_has_quorum:
                raise failure(StatusCode.UNAVAILABLE)
            return self._respond(method, self.others, cluster_id=2, origin=self.other_origin)
        return self.foreign.get(host, self._respond)(method)

    def _respond(self, method: str, hosts: str = "", cluster_id: int = 1, origin: int = 1) -> object:
        header = {"cluster_id": cluster_id}
        if method == "Range":
            return RangeResponse(header=header)
        if method == "Authenticate":
            return AuthenticateResponse(token="token")
        if method == "Features":
            features = FeaturesResponse(header=header, origin=origin, epoch=cluster_id if self.has_epoch else 0)
            return features if self.has_features else other_service(method)
        members = [
            {"clientURLs": [f"http://{host.lower()}:1"], "isLearner": host.islower()} for host in hosts or self.members
        ]
        return MemberListResponse(header=header, members=members)


class Channel:
    def __init__(self, hosts: Hosts, url: str) -> None:
        self._hosts = hosts
        self._host = host_of(url)
        self._server: object = None  # a new server at the address needs a new connection

    def get_state(self, try_to_connect: bool = False) -> Any:
        if self._host in self._hosts.down:
            return SimpleNamespace(name="TRANSIENT_FAILURE")
        server = (self._host in self._hosts.others.lower(), self._hosts.foreign.get(self._host))
        if try_to_connect:
            self._server = server
        return SimpleNamespace(name="READY" if server == self._server else "IDLE")

    def unary_unary(self, path: str, **_: object) -> Any:
        return partial(self._hosts.call, self._host, path.rpartition("/")[2])

    unary_stream = unary_unary

    async def close(self, grace: None) -> None:
        pass


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch) -> Hosts:
    hosts = Hosts()
    monkeypatch.setattr("kvstore.client.client._default_channel_factory", lambda tls: partial(Channel, hosts))
    monkeypatch.setattr(membership, "time", SimpleNamespace(monotonic=lambda: hosts.now), raising=False)
    return hosts


def host_of(url: str) -> str:
    return url.removeprefix("http://")[0]


def used_by(client: Client) -> str:
    return "".join(host_of(endpoint.url) for endpoint in client._pool.endpoints)


@pytest.mark.parametrize("has_features", [True, False], ids=["kvstore", "etcd"])
@pytest.mark.parametrize(
    ("given", "states", "used"),
    [
        pytest.param("a", "ABC ABCD-a", "a", id="a voter that is down"),
        pytest.param("abc", "ABC aBCD-a", "bcd", id="a replaced voter"),
        pytest.param("abc", "ABC aBCD-a abcDEFg-abc abcdefGHI-abcdef", "ghi", id="two generations"),
        pytest.param("abc", "ABC aBCD-a aBCD-abcd aBCD-a", "bcd", id="a replaced voter, after an outage"),
        pytest.param("ab", "ABC aBCD-a ABCd", "abc", id="a voter that returns"),
        pytest.param("ab", "aBCD-a", "bcd", id="a voter that was replaced before the start"),
        pytest.param("pa", "ABC-p aBCD-pa", "pbcd", id="a proxy beside a member"),
        pytest.param("p", "ABC", "p", id="only a proxy"),
        pytest.param("ar", "ABCr aBCDr-a", "rbcd", id="a learner beside a voter"),
        pytest.param("r", "ABCr aBCDr-a", "r", id="only a learner"),
        pytest.param("r", "ABCr ABCr-r", "abc", id="only a learner, which is lost"),
        pytest.param("r", "ABCr ABCr-r ABCr", "r", id="only a learner, which returns"),
        pytest.param("rs", "ABCrs ABCrs-r", "s", id="only learners, of which one is lost"),
        pytest.param("rs", "ABCrs ABCrs-r ABCrs", "rs", id="only learners, of which one returns"),
        pytest.param("rs", "ABCrs ABCrs-r ABCrs-rs", "abc", id="only learners, which are all lost"),
    ],
)
async def test_endpoints_follow_the_voters(
    hosts: Hosts, given: str, states: str, used: str, has_features: bool
) -> None:
    hosts.has_features = has_features
    async with Client([f"{host}:1" for host in given], **LOGIN) as client:
        await hosts.poll(client, states)
        async with client._connect_again() as forked:
            assert (used_by(client), used_by(forked)) == (used, used)


@pytest.mark.parametrize("server", [other_cluster, other_service])
@pytest.mark.parametrize("taken", ["a", "b"], ids=["given", "learned"])
@pytest.mark.parametrize("has_epoch", [True, False])
async def test_search_passes_over_a_foreign_server(hosts: Hosts, server: Any, taken: str, has_epoch: bool) -> None:
    hosts.has_epoch = has_epoch
    async with Client("a:1", **LOGIN) as client:
        await hosts.poll(client, "ABC")
        hosts.foreign[taken] = server
        hosts.got_credentials.clear()
        await hosts.poll(client, "abCDE-" + "ab".replace(taken, ""))
        assert (used_by(client), hosts.got_credentials) == ("cde", {"c"})


@pytest.mark.parametrize(
    ("state", "host"), [("BCD-a", "b"), ("aBCD-a", "a")], ids=["a learned address", "a given learner's address"]
)
async def test_calls_log_in_at_a_restored_cluster(hosts: Hosts, state: str, host: str) -> None:
    async with Client("a:1", **LOGIN) as client:
        await hosts.poll(client, f"ABC {state}")
        hosts.others = host.upper()
        await hosts.poll(client, "-" + "abcd".replace(host, ""))
        hosts.got_credentials.clear()
        client._pool.credentials.refused(INVALID_AUTH_TOKEN)
        assert (await serving_cluster(client), hosts.got_credentials) == (2, {host})


async def serving_cluster(client: Client) -> int:
    return (await client.get("k")).header.cluster_id


async def test_removed_endpoint_is_tried_again_only_after_a_long_outage(hosts: Hosts) -> None:
    async with Client("a:1", **LOGIN) as client:
        await hosts.poll(client, "ABC BCD-a -abcd -abcd BCD-a")
        hosts.others = "A"
        await hosts.poll(client, "-bcd -bcd")
        assert used_by(client) == "bcd"
        await hosts.poll(client, "-bcd")
        assert used_by(client) == "abcd"
        await hosts.poll(client, "BCD")
        assert used_by(client) == "bcd"


@pytest.mark.parametrize("state", ["ABC", "ABC BCD-a"], ids=["listed", "removed"])
async def test_unrelated_cluster_gets_no_call_and_no_password(hosts: Hosts, state: str) -> None:
    async with Client("a:1", dial_timeout=0.2, **LOGIN) as client:
        await hosts.poll(client, state)
        hosts.others, hosts.other_origin = "AXY", 2
        hosts.got_credentials.clear()
        await hosts.poll(client, "-bcd -bcd -bcd -bcd")
        async with client._connect_again() as forked:
            for one in (client, forked):
                with pytest.raises(UnrelatedCluster, match="belongs to an unrelated cluster"):
                    await one.status("a:1")
        assert hosts.got_credentials == set()


async def test_calls_pass_over_an_unrelated_cluster(hosts: Hosts) -> None:
    async with Client(["a:1", "b:1"], **LOGIN) as client:
        await hosts.poll(client, "ABC")
        hosts.others, hosts.other_origin = "AXY", 2
        assert await serving_cluster(client) == 1


@pytest.mark.parametrize("host", "ab", ids=["given", "learned"])
async def test_restored_cluster_is_followed_once_it_has_a_quorum(
    hosts: Hosts, host: str, caplog: pytest.LogCaptureFixture
) -> None:
    down = "-" + "abcd".replace(host, "")
    async with Client("a:1", **LOGIN) as client:
        await hosts.poll(client, "ABC BCD-a")
        hosts.others, hosts.other_has_quorum = host.upper() + "E", False
        await hosts.poll(client, f"{down} {down} {down}")
        assert "e" not in used_by(client)

        hosts.other_has_quorum = True
        await hosts.poll(client, down)
        assert await serving_cluster(client) == 2
        hosts.others = "EF"
        await hosts.poll(client, "-abcd")
        assert used_by(client) == "ef"
        [message] = caplog.messages
        assert "follows the restored cluster 2 instead of 1" in message


async def test_client_that_has_pinned_nothing_follows_no_other_id(hosts: Hosts) -> None:
    hosts.has_epoch = False
    async with Client("a:1", **LOGIN) as client:
        await hosts.poll(client, "ABC BCD-a")
        hosts.others = "ABX"
        await hosts.poll(client, "-cd -cd -cd -cd")
        assert used_by(client) == "bcd"


@pytest.mark.parametrize(
    ("creations", "is_cancelled"),
    [
        pytest.param([(1, 50), (1, 40)], False, id="a member that lags"),
        pytest.param([(1, 50), (2, 50), (3, 1000)], False, id="restores that keep or bump the revision"),
        pytest.param([(1, 50), (2, 49)], True, id="a cluster at an earlier revision"),
        pytest.param([(1, 50), (2, 60), (1, 70)], True, id="a return"),
        pytest.param([(2, 60), (1, 70)], True, id="a return of a watch that began elsewhere"),
    ],
)
async def test_watch_ends_if_a_change_of_cluster_could_skip_events(
    hosts: Hosts, creations: list[tuple[int, int]], is_cancelled: bool
) -> None:
    async with Client("a:1", **LOGIN) as client:
        await hosts.poll(client, "ABC")
        watch = client.watch("k")
        hub = watch._hub
        hub._watches.append(watch)
        for cluster_id, revision in creations:
            assert watch._error is None
            stream = _Stream()
            stream.create(watch)
            hub._dispatch(stream, WatchResponse(created=True, header={"cluster_id": cluster_id, "revision": revision}))
        assert (isinstance(watch._error, Compacted), not stream.by_id) == (is_cancelled, is_cancelled)


@pytest.mark.parametrize("state", ["ABC-a", "ABC-abc", "ABC"], ids=["not connected", "no response", "an error"])
async def test_each_poll_schedules_the_next(hosts: Hosts, state: str) -> None:
    """A call may be dialling while a poll ends, and then stay connected while all other members are replaced."""

    def failing(method: str) -> object:
        if method == "MemberList":
            raise failure(StatusCode.UNKNOWN, "etcdserver: something went wrong")
        return hosts._respond(method)

    async with Client("a:1", **LOGIN) as client:
        await hosts.poll(client, "ABC")
        client._membership._timer.cancel()
        client._membership._timer = None
        hosts.foreign["a"] = failing
        await hosts.poll(client, state)
        assert client._membership._timer is not None
