"""With --bootstrap-expect, either all initial members bootstrap the same cluster, or none of them does."""

import asyncio
import shutil
from itertools import permutations
from pathlib import Path
from random import Random

import pytest

from kvstore.pb.peer_pb2 import Founder, MemberView
from kvstore.settings.config import ServerConfig
from kvstore.store.data.directory import BootstrapError
from kvstore.store.joining import auto_join, bootstrap
from kvstore.store.joining.bootstrap import Action, members_of, next_step
from kvstore.store.state.cluster.members import cluster_id, member_id
from tests.kvstore.store.live import Live, LiveMember
from tests.kvstore.store.startup_support import configs
from tests.support.waiting import until

URLS = ["http://a:1", "http://b:1", "http://c:1"]


@pytest.fixture(autouse=True)
def _impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bootstrap, "POLL_SECONDS", 0.05)
    monkeypatch.setattr(auto_join, "POLL_SECONDS", 0.5)


class Founders:
    """Three initial members that poll each other. `down` holds the URLs of the unreachable members."""

    def __init__(self) -> None:
        self.all = {url: Founder(name=url[7], addresses=URLS, token="t") for url in URLS}
        self.down: set[str] = set()

    def look(self, at: str) -> bootstrap.Step:
        seen = {
            url: MemberView(ticket=one.name, founder=one)
            for url, one in self.all.items()
            if url not in self.down - {at}
        }
        step = next_step(self.all[at], self.all[at].name, seen)
        if step.action is Action.PROMISE:
            self.all[at].promise = step.text
        return step


@pytest.mark.parametrize("order", list(permutations(URLS)))
def test_cluster_is_bootstrapped_once_all_members_have_promised(order: tuple[str, ...]) -> None:
    founders = Founders()
    assert [founders.look(url).action for url in order] == [Action.PROMISE] * 3
    steps = [founders.look(url) for url in order]
    assert {(step.action, step.text) for step in steps} == {
        (Action.BOOTSTRAP, "a=http://a:1,b=http://b:1,c=http://c:1")
    }


def test_bootstrap_waits_while_a_member_is_unreachable_or_has_not_promised() -> None:
    founders = Founders()
    founders.down = {URLS[2]}
    assert [founders.look(url).text for url in URLS[:2]] == ["no member is reachable at http://c:1"] * 2
    founders.down = set()
    founders.look(URLS[0])
    assert "not promised yet by b at http://b:1, c at http://c:1" in founders.look(URLS[0]).text


def test_mismatched_join_lists_and_duplicate_names_are_reported() -> None:
    founders = Founders()
    founders.all[URLS[1]].addresses[:] = [URLS[0], URLS[1], "http://d:1"]
    assert "http://b:1 was started with another --join" in founders.look(URLS[0]).text
    founders = Founders()
    founders.all[URLS[1]].name = "a"
    assert "a, a, c have the same --name" in founders.look(URLS[2]).text


async def start(live: Live, config: ServerConfig) -> LiveMember:
    member = live.members[config.name] = LiveMember(config)
    await member.start()
    return member


@pytest.mark.slow
async def test_three_members_bootstrap_a_fourth_joins_and_a_wiped_member_is_refused(tmp_path: Path) -> None:
    async with Live(tmp_path, 0) as live:
        first, second, third = configs(live, "m1", "m2", "m3")
        halves = [asyncio.create_task(start(live, one)) for one in (first, second)]
        done, _ = await asyncio.wait(halves, timeout=0.5)
        assert not done
        await asyncio.gather(*halves, start(live, third))
        await until(live.all_published, "all published")
        assert len({one.server.replica.cluster_id for one in live.running}) == 1
        # A fourth member starts with the same flags.
        [fourth] = configs(live, "m4")
        url = fourth.listen_peer_urls[0]
        fourth = live.config("m4", url, join=first.join, bootstrap_expect=3, initial_advertise_peer_urls=())
        new = await start(live, fourth)
        assert new.server.replica.cluster_id == live.members["m1"].server.replica.cluster_id
        assert new.server.peers.is_learner
        # An initial member that has lost its data must not bootstrap again.
        await live.members["m3"].stop()
        shutil.rmtree(third.data_dir)
        with pytest.raises(BootstrapError, match="kvctl member remove"):
            await start(live, third)


async def test_member_that_crashed_after_its_promise_completes_the_bootstrap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = bootstrap._write_promise
    ended = []

    def write_and_end(path: Path, promise: str) -> None:
        write(path, promise)
        if path.name == "m3" and not ended:
            ended.append(promise)
            raise OSError("it ends here")

    monkeypatch.setattr(bootstrap, "_write_promise", write_and_end)
    async with Live(tmp_path, 0) as live:
        *early, late = configs(live, "m1", "m2", "m3")
        waiting = [asyncio.create_task(start(live, one)) for one in early]
        with pytest.raises(BootstrapError, match="it ends here"):
            await start(live, late)
        await asyncio.gather(start(live, late), *waiting)
        await until(live.all_published, "all published")
        assert len({one.server.replica.cluster_id for one in live.running}) == 1


def test_member_never_promises_to_bootstrap_a_second_cluster() -> None:
    founders = Founders()
    founders.all[URLS[0]].promise = "a=http://a:1,old=http://old:1"
    assert "already promised to bootstrap a=http://a:1,old=http://old:1" in founders.look(URLS[0]).text


def test_no_member_bootstraps_two_clusters_under_random_partitions() -> None:
    histories = {seed: play(Random(seed)) for seed in range(100)}
    for seed, clusters in histories.items():
        assert sum(map(len, clusters)) == len(set[str]().union(*clusters)), f"seed {seed}: {clusters} share a member"
    assert sum(map(bool, histories.values())) > 20, "hardly any cluster was founded: this shows nothing"


def play(chance: Random) -> list[set[str]]:
    """Simulate members that have different --join lists, restart, and reach only some of their peers at a time.

    Returns the members of each cluster that was bootstrapped.
    """
    every = [f"http://{name}:1" for name in "abcde"]
    logged = [sorted(chance.sample(every, 3)) for _ in range(2)]
    addresses = {url: chance.choice(logged) for url in every}
    disks: dict[str, str] = {}  # the promise that each member has saved
    founded: dict[str, str] = {}  # the member list with which each member has bootstrapped
    for _ in range(100):
        at = chance.choice(every)
        if chance.random() < 0.2:
            addresses[at] = chance.choice(logged)  # the member restarts, possibly with another --join list
        own = Founder(name=at[7], addresses=addresses[at], token="t", promise=disks.get(at, ""))
        seen = {url: MemberView(cluster_id=identity(founded[url])) for url in own.addresses if url in founded}
        for url in own.addresses:
            if url not in founded and (url == at or chance.random() < 0.7):
                founder = Founder(name=url[7], addresses=addresses[url], token="t", promise=disks.get(url, ""))
                seen[url] = MemberView(ticket=url, founder=founder)
        if at in founded:
            continue
        step = next_step(own, at, seen)
        if step.action is Action.PROMISE:
            disks[at] = step.text
        elif step.action is Action.BOOTSTRAP:
            founded[at] = step.text
    return [{url for _, url in members_of(one)} for one in set(founded.values())]


def identity(promise: str) -> int:
    return cluster_id([member_id([url], "t") for _, url in members_of(promise)])
