"""Replaces every machine of a cluster with TLS and users, by nothing but starting and stopping members."""

import asyncio
import random
import re
from collections.abc import Callable

import pytest

from kvstore.client import Client
from kvstore.client.calls import membership
from kvstore.rpc import ChannelTls
from tests.e2e.command_line import tool
from tests.support.certificates import Certificates
from tests.support.cluster import Cluster, Member
from tests.support.seed import seeds
from tests.support.steady_load import LOGIN, add_users, steady_load
from tests.support.waiting import WAIT_SECONDS


def replace_machine(cluster: Cluster, old: Member) -> None:
    cluster.join_member(old).wait_ready()
    assert old.stop() == 0


def restart_all(members: list[Member], *, at_once: bool) -> None:
    for member in members:
        member.process.terminate()
        if not at_once:
            member.wait_exit()
    assert [member.wait_exit() for member in members] == [0] * len(members)
    for member in members:
        member.start()
    for member in members:
        member.wait_ready()


def test_kvctl_names_missing_voters_and_members_that_get_no_vote_back(make_cluster: Callable[..., Cluster]) -> None:
    def warning(*arguments: str) -> str:
        done = tool("kvctl", f"--endpoints={cluster.endpoints[0]}", *arguments)
        assert done.returncode == 0, done.stderr
        assert "Warning" not in done.stdout
        return done.stderr

    with make_cluster(2) as cluster:
        assert warning("member", "voters", "2") == warning("peers") == ""
        assert warning("member", "voters", "3") == ""
        assert "too few voters, 2 of the 3" in warning("peers")
        assert re.search(r"get no vote back by themselves: m[12]", warning("member", "voters", "1"))


@pytest.mark.long
@pytest.mark.parametrize("voters", [None, 3])
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", seeds("REPLACING_SEED"))
async def test_every_machine_is_replaced_twice_and_the_whole_cluster_restarts(
    seed: int,
    voters: int | None,
    make_cluster: Callable[..., Cluster],
    certificates: Certificates,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # A machine takes minutes to boot, but here all three can be replaced between two polls of a client.
    monkeypatch.setattr(membership, "POLL_SECONDS", 0.2)
    rng = random.Random(seed)
    tls = ChannelTls(ca_file=certificates.ca, cert_file=certificates.client.cert, key_file=certificates.client.key)
    options = {"tls": tls, "timeout": WAIT_SECONDS, "dial_timeout": WAIT_SECONDS}
    with make_cluster(3, tls=certificates) as cluster:
        async with Client(cluster.endpoints, **options) as client:
            if voters:
                await client.set_voters(voters)
            await add_users(client)
        async with steady_load(cluster.endpoints, ttl=20, pause=0.05, **options):
            for _ in range(2):
                for old in rng.sample(cluster.running, 3):
                    await asyncio.to_thread(replace_machine, cluster, old)

        cluster.join_member(cluster.running[0]).wait_ready()
        members = cluster.running
        async with Client([member.client_url for member in members], **LOGIN, **options) as client:
            written = (await client.get("load/keys/", prefix=True)).kvs
            for at_once in (True, False, False):
                await asyncio.to_thread(restart_all, rng.sample(members, len(members)), at_once=at_once)
                await client.put("load/restarted")
                assert (await client.get("load/keys/", prefix=True)).kvs == written
