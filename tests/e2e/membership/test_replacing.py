"""Replaces every machine of a cluster with TLS and users, by nothing but starting and stopping members."""

import asyncio
import random
from collections.abc import Callable

import pytest

from kvstore.client import Client
from kvstore.client.calls import membership
from kvstore.rpc import ChannelTls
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


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", seeds("REPLACING_SEED"))
async def test_every_machine_is_replaced_twice_and_the_whole_cluster_restarts(
    seed: int, make_cluster: Callable[..., Cluster], certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A machine takes minutes to boot, but here all three can be replaced between two polls of a client.
    monkeypatch.setattr(membership, "POLL_SECONDS", 0.2)
    rng = random.Random(seed)
    tls = ChannelTls(ca_file=certificates.ca, cert_file=certificates.client.cert, key_file=certificates.client.key)
    options = {"tls": tls, "timeout": WAIT_SECONDS, "dial_timeout": WAIT_SECONDS}
    with make_cluster(3, tls=certificates) as cluster:
        async with Client(cluster.endpoints, **options) as client:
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
