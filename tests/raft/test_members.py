"""Tests membership changes through the driver, and how fast a dead leader is replaced."""

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from raft.changes import Configurations
from raft.errors import ChangeRefused, NotLeader, Stopped
from raft.node import Node
from raft.types import Configuration, ConfigurationChange, NodeId
from tests.raft.nodes import Cluster, Member, turns, until


@pytest.fixture(params=["memory", "grpc"])
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    async with Cluster(3, kind=request.param, election_ticks=20) as made:
        yield made


def ident(member: Member) -> NodeId:
    return member.node.status().node_id


def everywhere(cluster: Cluster, *commands: bytes) -> Callable[[], bool]:
    return lambda: all(member.machine.commands == list(commands) for member in cluster.members.values())


def told(node: Node) -> list[None]:
    """Return a list to which an item is appended when the node learns that it was removed."""
    found: list[None] = []
    node.on_removed.append(lambda: found.append(None))
    return found


async def test_learner_catches_up_is_promoted_and_counts_towards_the_quorum(cluster: Cluster) -> None:
    leader = await cluster.settled()
    leader.node.propose(b"before")
    removed: list[str] = []
    await cluster.join(4, lambda node: node.on_removed.append(lambda: removed.append("never was a member")))
    await leader.node.change_configuration(ConfigurationChange(learners=(4,), context=b"four"))
    assert leader.node.status().configuration == Configuration((1, 2, 3), (4,))
    await until(everywhere(cluster, b"before"))
    await leader.node.change_configuration(ConfigurationChange(voters=(4,)))
    assert leader.node.status().configuration == Configuration((1, 2, 3, 4))
    for node_id in [node_id for node_id in (1, 2, 3) if node_id != ident(leader)][:1]:
        await cluster.stop(node_id)
    leader.node.propose(b"after")
    await until(everywhere(cluster, b"before", b"after"))
    assert not removed


async def test_removed_member_is_notified_and_the_others_continue(cluster: Cluster) -> None:
    leader = await cluster.settled()
    gone = cluster.followers()[0]
    removed = told(gone.node)
    stayed = told(leader.node)
    await leader.node.change_configuration(ConfigurationChange(removed=(ident(gone),)))
    await until(lambda: bool(removed))
    await cluster.stop(ident(gone))
    leader.node.propose(b"after")
    await until(everywhere(cluster, b"after"))
    assert len(removed) == 1
    assert not stayed


async def test_leader_completes_its_own_removal_and_is_notified(cluster: Cluster) -> None:
    leader = await cluster.settled()
    removed = told(leader.node)
    gone = ident(leader)
    await leader.node.change_configuration(ConfigurationChange(removed=(gone,)))
    await until(lambda: bool(removed))
    await cluster.stop(gone)
    new = await cluster.leader()
    assert gone not in new.node.status().configuration.members()
    new.node.propose(b"after")
    await until(everywhere(cluster, b"after"))


async def test_one_change_adds_and_removes_several_voters(cluster: Cluster) -> None:
    leader = await cluster.settled()
    leader.node.propose(b"before")
    old = [ident(member) for member in cluster.followers()]
    for node_id in (4, 5):
        await cluster.join(node_id)
    watched = [told(cluster.members[node_id].node) for node_id in old]
    await leader.node.change_configuration(ConfigurationChange(voters=(4, 5), removed=tuple(old)))
    await until(lambda: all(watched))
    for node_id in old:
        await cluster.stop(node_id)
    leader.node.propose(b"after")
    await until(everywhere(cluster, b"before", b"after"))


async def test_invalid_changes_are_refused(cluster: Cluster) -> None:
    leader = await cluster.settled()
    with pytest.raises(NotLeader):
        await cluster.followers()[0].node.change_configuration(ConfigurationChange(removed=(1,)))
    for change in (
        ConfigurationChange(removed=(9,)),
        ConfigurationChange(voters=(1,)),
        ConfigurationChange(removed=(1, 2, 3)),
        ConfigurationChange(),
    ):
        with pytest.raises(ChangeRefused):
            await leader.node.change_configuration(change)


async def test_listeners_are_notified_of_every_configuration_with_its_context(cluster: Cluster) -> None:
    heard: dict[NodeId, list[Configurations]] = {}
    for node_id, member in cluster.members.items():
        heard[node_id] = []
        member.node.on_configuration.append(heard[node_id].append)
    leader = await cluster.settled()
    await leader.node.change_configuration(ConfigurationChange(voters=(4,), removed=(1,), context=b"why"))
    joint = Configuration((2, 3, 4), (), (1, 2, 3))
    new = Configuration((2, 3, 4))
    for node_id in (2, 3):
        await until(lambda node_id=node_id: bool(heard[node_id]) and heard[node_id][-1][-1][1] == new)  # type: ignore[misc]
        assert [(made, context) for _, made, context in heard[node_id][-1]] == [
            (Configuration((1, 2, 3)), b""),
            (joint, b"why"),
            (new, b"why"),
        ]
        await cluster.stop(node_id)
        told_at_start: list[Configurations] = []
        member = cluster.build(node_id)
        member.node.on_configuration.append(told_at_start.append)
        await cluster.run(node_id, member)
        assert told_at_start[0] == heard[node_id][-1]


async def test_concurrent_change_is_refused_and_cancelled_changes_leave_no_state() -> None:
    async with Cluster(3, clock=True, election_ticks=50) as cluster:
        leader = await cluster.settled()
        cluster.network.isolate(ident(leader))
        first = asyncio.create_task(leader.node.change_configuration(ConfigurationChange(learners=(4,))))
        await turns()
        with pytest.raises(ChangeRefused):
            await leader.node.change_configuration(ConfigurationChange(learners=(5,)))
        first.cancel()
        second = asyncio.create_task(leader.node.change_configuration(ConfigurationChange(learners=(6,))))
        second.cancel()
        await turns()
        assert not leader.node._changes._begun
        assert not leader.node._changes._asked


async def test_change_fails_if_a_new_leader_overwrites_it() -> None:
    async with Cluster(3, clock=True, election_ticks=10) as cluster:
        leader = await cluster.settled()
        cluster.network.isolate(ident(leader))
        changing = asyncio.create_task(leader.node.change_configuration(ConfigurationChange(learners=(4,))))
        await turns()
        others = cluster.followers()
        for _ in range(200):
            await cluster.tick()
            if any(member.node.status().leader_id == ident(member) for member in others):
                break
        assert not changing.done()
        cluster.network.heal()
        for _ in range(20):
            await cluster.tick()
        with pytest.raises(NotLeader, match="overwritten"):
            await changing
        assert leader.node.status().configuration == Configuration((1, 2, 3))


async def test_stop_fails_a_pending_change() -> None:
    async with Cluster(3, clock=True) as cluster:
        leader = await cluster.settled()
        cluster.network.isolate(ident(leader))
        changing = asyncio.create_task(leader.node.change_configuration(ConfigurationChange(learners=(4,))))
        await turns()
        await cluster.stop(ident(leader))
        with pytest.raises(Stopped):
            await changing
        with pytest.raises(Stopped):
            await leader.node.change_configuration(ConfigurationChange(learners=(4,)))


# Fast failover


@pytest.mark.parametrize("kind", ["memory", "grpc"])
async def test_a_leader_whose_process_is_gone_is_replaced_long_before_an_election_timeout(kind: str) -> None:
    async with Cluster(3, kind=kind, clock=True, election_ticks=3000, heartbeat_ticks=5) as cluster:
        leader = await cluster.leader()
        leader.node.propose(b"before")
        await until(everywhere(cluster, b"before"))
        await cluster.crash(ident(leader))
        await until(lambda: all(one.node._raw._raft.leader_lost for one in cluster.members.values()))
        # Time passes for only one follower. If both campaigned at once, they would split the vote.
        successor = min(cluster.members)
        await cluster.tick(successor, count=2 * 5 + 1)
        await until(lambda: cluster.leaders() == [successor])
        cluster.members[successor].node.propose(b"after")
        await until(everywhere(cluster, b"before", b"after"))


async def test_partitioned_leader_is_not_replaced_before_the_election_timeout() -> None:
    async with Cluster(3, clock=True, election_ticks=40) as cluster:
        leader = await cluster.leader()
        await cluster.tick(count=3)
        cluster.network.isolate(ident(leader))
        await cluster.tick(count=20)
        assert cluster.leaders() == [ident(leader)]
        assert {member.node.status().leader_id for member in cluster.members.values()} == {ident(leader)}


async def test_dead_follower_causes_no_election() -> None:
    async with Cluster(3, clock=True, election_ticks=40) as cluster:
        leader = await cluster.leader()
        await cluster.crash(ident(cluster.followers()[0]))
        await cluster.tick(count=20)
        assert (await cluster.leader()) is leader
