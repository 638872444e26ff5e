"""The episodes of the workload `restarts`. Each begins and ends with a cluster whose members all run and are well."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final

from kvstore.client import Client
from kvstore.errors import KvError
from kvstore.member.server import KvServer
from kvstore.operations.gateway.metrics.cluster import raft_metrics
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.peer_pb2 import ListPeersResponse
from kvstore.store.data.witnesses import unconfirmed_copy
from raft.messages import Forward
from raft.types import Entry
from tests.sim.member.link import Link
from tests.sim.member.member import Member
from tests.sim.member.restarts import ailments
from tests.sim.member.restarts.cluster import SERVE_SECONDS, Cluster
from tests.sim.member.restarts.votes import Ailment

REPLACE_AFTER: Final = 14.0  # well above the time that gossip needs to declare a member dead
QUOTA_BYTES: Final = 200_000
_VOTE_AFTER: Final = 10.0  # the default
_DIVERGENCE_ERRORS: Final = (
    "member is corrupt",
    "member cannot be repaired",
    "keys differ",
    "no majority agrees",
    "this member refuses clients",
)
_RIGHT: Final = b"balance=100"
_WRONG: Final = b"balance=999"


# Votes


async def rolling_restart(cluster: Cluster) -> None:
    """Restart a few members in turn, as an upgrade does. Perhaps the quorum has no voter to spare."""
    votes = cluster.votes
    absent = await _lose_spare_voters(cluster)
    if len(votes.learners) > 1 and cluster.rng.chance(0.5):
        absent.append(cluster.rng.choice(votes.learners))
        cluster.crash(absent[-1])
    first_voters = votes.voters
    for _ in range(cluster.rng.between(2, 3)):
        await cluster.restart(_next_to_restart(cluster))
    if absent and votes.voters != first_voters:
        await _ask_for_roles_without_leader(cluster, absent[0])
    cluster.start(*cluster.world.members)


async def restart_beside_unwell_learners(cluster: Cluster) -> None:
    rng = cluster.rng
    learners = cluster.votes.learners
    async with AsyncExitStack() as unwell:
        for learner in rng.sample(learners, rng.between(1, len(learners))):
            choices = [ailments.hung_disk, ailments.hung_disk, ailments.hung_apply]
            if not learner.config.quota_backend_bytes:
                choices += [ailments.copying] * 2
            await unwell.enter_async_context(rng.choice(choices)(cluster, learner))
        absent = await _lose_spare_voters(cluster)
        await cluster.restart(_next_to_restart(cluster))
        cluster.start(*absent)


async def _lose_spare_voters(cluster: Cluster) -> list[Member]:
    """In most cases, crash as many voters as the quorum can spare, and return them."""
    votes = cluster.votes
    lost = cluster.rng.sample(votes.voters, len(votes.voters) - votes.quorum) if cluster.rng.chance(0.8) else []
    cluster.crash(*lost)
    if lost:
        await cluster.put(b"probe")
    return lost


def _next_to_restart(cluster: Cluster) -> Member:
    voters = [member for member in cluster.well() if member in cluster.votes.voters]
    return cluster.rng.choice(voters if cluster.rng.chance(0.85) else cluster.well())


async def _ask_for_roles_without_leader(cluster: Cluster, stale: Member) -> None:
    """After a blackout, a member that has missed a change of the voters must tell which machines to start."""
    voters = cluster.votes.voters
    witnesses = [member for member in cluster.well() if (member in voters) + (stale in voters) < cluster.votes.quorum]
    if not witnesses:
        return
    await cluster.put(b"probe")  # a change of the voters takes two entries
    await cluster.settle()
    witness = cluster.rng.choice(witnesses)
    cluster.crash(*cluster.world.members)
    cluster.start(stale, witness)
    await cluster.expect(SERVE_SECONDS, lambda: stale.serves and witness.serves, "a member has not opened its port")
    await asyncio.sleep(2)
    peers = (await _list_peers(stale)).peers
    shown = sorted(cluster.world.name_of(peer.member.ID) for peer in peers if not peer.member.isLearner)
    actual = sorted(voter.name for voter in voters)
    if shown != actual:
        raise cluster.violation(
            f"without a leader, Peers shows outdated roles: {stale.name} says that {shown} vote, "
            f"although it reaches {witness.name}, which knows that {actual} do"
        )
    cluster.world.mark("roles_without_leader")


async def outages(cluster: Cluster) -> None:
    """A follower is down twice, each time for less than `replace-after`. Or it stays down, and must be replaced."""
    votes = cluster.votes
    follower = cluster.rng.choice([voter for voter in votes.voters if not voter.leads])
    if cluster.rng.chance(0.75):
        for pause in (3, 0):
            cluster.crash(follower)
            await asyncio.sleep(REPLACE_AFTER - 2)
            cluster.start(follower)
            await asyncio.sleep(pause)
        return

    cluster.crash(follower)
    async with AsyncExitStack() as unwell:
        if cluster.rng.chance(0.5):
            await unwell.enter_async_context(ailments.hung_disk(cluster, cluster.rng.choice(votes.learners)))
        is_replaced = await cluster.within(2 * REPLACE_AFTER + 5, lambda: follower not in votes.voters)
        if votes.standbys() and not is_replaced:
            raise cluster.violation(f"no standby learner has replaced {follower.name}, long after replace-after")
        await cluster.put(b"probe")
        cluster.start(follower)
        await cluster.settle()


async def fewer_voters(cluster: Cluster) -> None:
    """`kvctl member voters` demotes members. Neither a stop nor a vacancy may promote those that did not ask for it."""
    votes = cluster.votes
    before = len(votes.voters)
    wanted = cluster.rng.between(1, min(2, before - 1))
    absent = votes.learners[:1] if cluster.rng.chance(0.8) else []
    cluster.crash(*absent)
    votes.is_shrinking = True
    await cluster.want_voters(wanted)
    await cluster.expect(40, lambda: len(votes.voters) == wanted, f"the voters have not become {wanted}")
    votes.is_shrinking = False
    if absent:
        await _ask_for_roles_without_leader(cluster, absent[0])
        cluster.start(*cluster.world.members)
        await cluster.put(b"probe")
    await cluster.restart(_next_to_restart(cluster))

    await cluster.want_voters(before)
    violation = "a standby learner has not filled a vacancy"
    await cluster.expect(40, lambda: len(votes.voters) == before or not votes.standbys(), violation)
    await cluster.within(_VOTE_AFTER + 3, lambda: len(votes.voters) == before)  # no other learner may fill it
    if len(votes.voters) < before:
        await check_vacancy_is_shown(cluster, before)
        await cluster.want_voters(len(votes.voters))


async def check_vacancy_is_shown(cluster: Cluster, wanted: int) -> None:
    """The cluster has fewer voters than `wanted`, and no learner that could take a vote."""
    await cluster.settle()
    member = cluster.rng.choice(cluster.votes.voters)
    expected = len(cluster.votes.voters), wanted
    metrics = {
        metric.name: metric.series[0][1]
        for metric in raft_metrics(member.server.replica, member.server.peers, member.server.leadership)
    }
    response = await _list_peers(member)
    shown = {
        "Peers": (sum(not peer.member.isLearner for peer in response.peers), response.voters_wanted),
        "the metrics": (metrics.get("kvstore_voters"), metrics.get("kvstore_voters_wanted")),
    }
    for where, numbers in shown.items():
        if numbers != expected:
            raise cluster.violation(
                f"missing voters are not reported in {where}: {member.name} shows {numbers} as the voters and the "
                f"wanted voters, and not {expected}"
            )
    cluster.world.mark("voters_missing")


async def _list_peers(member: Member) -> ListPeersResponse:
    link = Link(member.address)  # as kvctl does; the close of a connection to an earlier process may not have arrived
    return ListPeersResponse.FromString(await link.call("/kvstore.v1.Peers/List", b"", 5))


# Repairs and copies


async def divergence(cluster: Cluster) -> None:
    """One member's copy of a value goes wrong, and members are restarted. No repair may spread the wrong value."""
    world = cluster.world
    votes = cluster.votes
    await cluster.put(b"account", _RIGHT)
    await cluster.settle()
    diverged = cluster.rng.choice(votes.learners if votes.learners and cluster.rng.chance(0.6) else world.members)
    diverged.note("diverges")
    world.expected_errors += _DIVERGENCE_ERRORS
    diverged.rewrite(_RIGHT, _WRONG)
    good = {member for member in world.members if member is not diverged}

    def check_store(member: Member, server: KvServer) -> None:
        # A member that has fallen behind has no choice but to take a snapshot. That is no repair.
        server.store.on_swap.append(partial(good.discard, member))
        if member in good and _has(server, _WRONG):
            world.complain(
                f"a repair has overwritten a good copy: {member.name} now has the wrong value of {diverged.name}"
            )

    for member in good:
        check_store(member, member.server)
    world.on_server.append(check_store)
    cluster.may_refuse_start = True
    if diverged.config.corrupt_check_time and good:
        await _await_periodic_check(cluster, diverged)
    for _ in range(cluster.rng.between(1, 2)):
        if all(member.serves for member in world.members):
            await _restart_with_diverged_member(cluster, diverged)
    world.on_server.remove(check_store)
    await _correct_by_hand(cluster)


async def _await_periodic_check(cluster: Cluster, diverged: Member) -> None:
    def is_repaired() -> bool:
        return diverged.is_published and _has(diverged.server, _RIGHT)

    await cluster.expect(
        40, lambda: _alarms(cluster) or is_repaired(), "the periodic check has not found a wrong value"
    )
    if diverged.config.repair_from_peers and diverged.id in [alarm.memberID for alarm in _alarms(cluster)]:
        await cluster.expect(40, lambda: is_repaired() and not _alarms(cluster), "an outvoted member is not repaired")
    if _alarms(cluster):
        cluster.votes.ailments[diverged] = Ailment("a CORRUPT alarm suspects it", lambda: bool(_alarms(cluster)))
    else:
        cluster.world.mark("repaired")


async def _restart_with_diverged_member(cluster: Cluster, diverged: Member) -> None:
    """A member may refuse to serve. But one that is outvoted, and is allowed to repair itself, must do so."""
    votes = cluster.votes
    member = cluster.rng.choice([diverged, *[cluster.rng.choice(votes.voters)] * 2])
    await cluster.stop(member)
    others = [one for one in cluster.well() if one.serves and _has(one.server, _RIGHT)]
    others = [one for one in others if not unconfirmed_copy(one.config.data_dir)]
    has_voters = sum(one in votes.voters for one in others) >= votes.quorum
    is_outvoted = has_voters and len(others) > len(cluster.world.members) // 2
    cluster.start(member)
    await cluster.within(SERVE_SECONDS, lambda: member.is_published or member.process is None)
    votes.stopping.remove(member)
    if is_outvoted and member.config.initial_corrupt_check and member.config.repair_from_peers:
        if not (member.is_published and _has(member.server, _RIGHT)):
            raise cluster.violation(f"{member.name} does not serve the value of the majority after its restart")
        if member is diverged:
            cluster.world.mark("repaired")


async def _correct_by_hand(cluster: Cluster) -> None:
    world = cluster.world
    for member in world.members:
        member.rewrite(_WRONG, _RIGHT)
    cluster.start(*world.members)
    cluster.votes.ailments.clear()
    await asyncio.sleep(1)  # a comparison may be under way
    for alarm in _alarms(cluster):
        request = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm)
        await cluster.call("/etcdserverpb.Maintenance/Alarm", request)
    await cluster.settle()
    cluster.may_refuse_start = False


def _has(server: KvServer, value: bytes) -> bool:
    return value in (server.store.get_latest(b"restarts/account") or b"")


def _alarms(cluster: Cluster) -> list[pb.AlarmMember]:
    """Return the alarms that the most advanced member knows."""
    servers = [member.server for member in cluster.world.members if member.server is not None]
    return max(servers, key=lambda server: server.store.applied_index).alarms.active if servers else []


async def slow_copy(cluster: Cluster) -> None:
    """A learner copies the store over a link on which data flows all the time, but slowly."""
    learner = cluster.rng.choice(cluster.votes.learners)
    size = 1_200_000
    rate = cluster.rng.choice([14_000, 18_000])
    async with ailments.copying(cluster, learner, size, rate):
        has_copied = partial(ailments.has_applied, learner, max(cluster.world.log))
        stored = max(member.server.store.engine.size_bytes() for member in cluster.well())
        violation = (
            f"a copy over a slow link never arrives: at {rate} bytes a second, {learner.name} has not got {stored}"
        )
        await cluster.expect(1.2 * stored / rate + 15, has_copied, violation)


async def full_store(cluster: Cluster) -> None:
    """The store fills up, and the space is freed while a member with an alarm is down."""
    await cluster.put(b"filler/large", bytes(QUOTA_BYTES - 50_000))
    request = pb.PutRequest(key=b"restarts/filler/small", value=bytes(10_000))
    for number in range(20):
        request.key = b"restarts/filler/%d" % number
        with suppress(KvError):
            await cluster.rng.choice(cluster.votes.voters).link.call(
                "/etcdserverpb.KV/Put", request.SerializeToString(), 3
            )
        if _alarms(cluster):
            break
    await cluster.expect(10, lambda: _alarms(cluster), "a full store has raised no alarm")

    member = cluster.world.by_name[cluster.world.name_of(cluster.rng.choice(_alarms(cluster)).memberID)]
    await cluster.stop(member)
    if sum(map(cluster.votes.is_well, cluster.votes.voters)) < cluster.votes.quorum:
        cluster.start(member)
    await cluster.delete(b"filler/")
    violation = f"a NOSPACE alarm has outlasted the full store, after a stop of {member.name}: it has not ended"
    await cluster.expect(30, lambda: not _alarms(cluster), violation)
    cluster.start(member)
    await cluster.settle()
    cluster.votes.stopping.remove(member)


# The leader's own proposals


async def handover_amid_dispatch(cluster: Cluster) -> None:
    """The leader hands over just as it dispatches a message. What it forwards to its successor arrives late."""
    world = cluster.world
    leader = cluster.leader()
    if leader is None:
        return
    topic = f"restarts.{world.loop.now}"
    acknowledged: Counter[bytes] = Counter()
    holds = []
    others = [voter for voter in cluster.votes.voters if voter is not leader]

    async def consume(client: Client) -> None:
        async with client.consume(topic, topic=topic) as consumer:
            async for message in consumer:
                if await consumer.done(message):
                    acknowledged[message.value] += 1

    async def hand_over_first(entries: list[Entry]) -> None:
        if any(b"last order" in entry.data for entry in entries):
            leader.before_apply = None
            holds.extend(world.network.hold(member.id, (Forward,), leader.id) for member in others)
            leader.spawn(leader.server.node.transfer_leadership(others[0].id))
            await asyncio.sleep(0)

    async with Client([member.address for member in others]) as client:
        consuming = asyncio.create_task(consume(client))
        await client.set_subscription(topic, topic=topic)
        await client.publish(topic, b"first order")
        await cluster.expect(SERVE_SECONDS, lambda: acknowledged, "a consumer group has not got a message")

        leader.before_apply = hand_over_first
        await client.publish(topic, b"last order")
        await cluster.within(5, lambda: len(acknowledged) == 2)
        await asyncio.sleep(62)  # the members forget an acknowledged message after a minute
        for hold in holds:
            world.network.release(hold)
        await cluster.expect(SERVE_SECONDS, lambda: len(acknowledged) == 2, "a consumer group has not got a message")
        await asyncio.sleep(1)
        consuming.cancel()
        await asyncio.wait([consuming])
    for value, times in acknowledged.items():
        if times > 1:
            raise cluster.violation(
                f"the message {value.decode()!r} was acknowledged {times} times in one consumer group"
            )
