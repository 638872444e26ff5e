"""Directed faults, for bugs that need several things in a row and are hardly found by chance.

Each is a script: a generator that does something and yields how long to wait. Other faults go on meanwhile, so the
script gives up when the cluster is not in the state that it needs.

    usurp            a leader is replaced behind its back while echoes of its read round wait (S-38, S-39)
    late_answer      the answer to a read arrives when the reader has restarted and reads again (S-38)
    lag              a node is cut off until its log no longer fits the others', then needs a snapshot (S-22, S-25)
    late_appends     delayed entries arrive while a snapshot that contains them is on its way (thesis 5.3)
    amnesia          all voters but one restart right after they have renewed a leader's lease (S-40)
    late_handover    the request to campaign at once arrives when its target has forgotten the leader
    fork             a leader that was cut off replaces its own entries by those of the others, and loses power (S-49)
"""

from collections.abc import Callable
from typing import Final

from raft.messages import AppendEntries, ReadIndexResponse, RequestVote, TimeoutNow
from raft.types import Role
from tests.sim.raft.clock import Script
from tests.sim.raft.history import READ, WRITE
from tests.sim.raft.network import Hold
from tests.sim.raft.process import Process
from tests.sim.raft.rng import SimRng
from tests.sim.raft.world import World


def usurp(world: World, rng: SimRng) -> Script[None]:
    """Cut off or pause a leader until another leader has committed something, and then send the old leader a read."""
    old = _leader(world)
    if old is None or old.raw is None:
        return
    boot = old.boot
    old_term = old.raw.term
    paused = rng.chance(0.3)
    old.note("usurp", "paused" if paused else "hears nothing")
    world.ask(old, READ)
    hold = world.network.hold(old.node_id)
    yield 2 * world.options.network_delay
    if rng.chance(0.5):
        old.transfer(0)
        yield 2 * world.options.network_delay
    links = [(old.node_id, other) for other in world.processes if other != old.node_id]
    world.network.cut(links)
    if paused:
        old.pause()
    new = None
    for _ in range(3 * world.options.election_ticks):
        new = _leader(world)
        if new is not None and new.raw is not None and new.raw.term > old_term:
            break
        yield world.options.tick
    if new is not None and new is not old:
        world.ask(new, WRITE)
        yield rng.between(1, 4) * world.options.round_trip
    if old.boot == boot and old.raw is not None and old.raw.role is Role.LEADER:
        world.marks.hit("read_of_replaced_leader")
        world.ask(old, READ)
        # Wait until the driver has requested a new round for all waiting reads
        for _ in range(world.options.election_ticks):
            if not old.reads_arrived:
                break
            yield world.options.tick
    world.network.release(hold)
    if old.boot == boot:
        old.resume()
    yield world.options.round_trip
    world.network.reconnect(links)


def late_answer(world: World, rng: SimRng) -> Script[None]:
    """Deliver a read's response after the reader has restarted. The response must not confirm a new read."""
    followers = [p for p in world.processes.values() if p.raw is not None and p.raw.role is Role.FOLLOWER]
    if not followers:
        return
    reader = rng.choice(followers)
    reader.note("late_answer", "restarts twice, with a read in each life")
    hold = world.network.hold(reader.node_id, (ReadIndexResponse,))
    for life in range(2):
        reader.crash(power=False)
        yield 1
        reader.restart()
        world.ask(reader, READ)
        for _ in range(world.options.election_ticks):
            if len(hold.held) > life:
                break
            yield world.options.tick
        if life == 0:
            leader = _leader(world)
            if leader is not None:
                world.ask(leader, WRITE)
                yield rng.between(1, 4) * world.options.round_trip
    if hold.held and reader.reads_asked:
        world.marks.hit("read_answered_in_next_life")
    world.network.release(hold)


def lag(world: World, rng: SimRng) -> Script[None]:
    """Cut a node off until the others have compacted the entries that it needs. Then disturb its snapshot transfer."""
    options = world.options
    victim = rng.choice(list(world.processes.values()))
    old = _leader(world)
    if old is not None and rng.chance(0.5):
        victim = old
    links = _around(world, victim)
    victim.note("lag", "is cut off")
    world.network.cut(links)
    if victim is old:
        for _ in range(rng.between(1, 40)):
            world.ask(victim, WRITE)
    if (yield from _others_write(world, rng, victim)):
        for process in list(world.processes.values()):
            if process is not victim:
                world.compact(process, share=1, crash=False, window=0)
    world.network.reconnect(links)
    new = _leader(world)
    if new is not None and new is not victim and new.machine.applied_index < victim.disk.storage.last_index:
        # Rare case: the victim's log extends beyond the snapshot. Crash the victim just before its log is reset.
        yield from _interrupt(world, rng, victim, "between")
    for _ in range(rng.between(0, 3)):
        for _ in range(2 * options.election_ticks):
            if victim.disk.incoming is not None or victim.whole is not None:
                break
            yield options.tick
        yield from _interrupt(world, rng, victim, rng.choice(["crash", "power", "sender", "cut", "between", "between"]))


def _others_write(world: World, rng: SimRng, old: Process) -> Script[bool]:
    """Wait until a node other than `old` is the leader, and send it writes. Return whether one was elected."""
    for _ in range(4 * world.options.election_ticks):
        yield world.options.tick
        leader = _leader(world)
        if leader is not None and leader is not old:
            for _ in range(rng.between(1, 8)):
                world.ask(leader, WRITE)
            yield 4 * world.options.round_trip
            return True
    return False


def fork(world: World, rng: SimRng) -> Script[None]:
    """Cut the old leader's power during the save that replaces its uncommitted entries with the new leader's."""
    old = _leader(world)
    if old is None:
        return
    links = _around(world, old)
    old.note("fork", "is cut off")
    world.network.cut(links)
    for _ in range(rng.between(1, 4)):
        world.ask(old, WRITE)
    yield from _others_write(world, rng, old)
    world.network.reconnect(links)
    for _ in range(400):
        if old.is_replacing:
            world.marks.hit("cut_in_truncation")
            old.disk.cut_next = True
            old.crash(power=True)
            yield rng.between(1, world.options.election_timeout)
            old.restart()
            return
        yield max(world.options.sync_delay // 4, 50)


def _interrupt(world: World, rng: SimRng, victim: Process, kind: str) -> Script[None]:
    """Disturb the transfer of a snapshot, or its installation."""
    if kind == "between":  # the state machine has installed the snapshot, but the log is not reset yet (S-25)
        end = world.clock.now + 2 * world.options.election_timeout
        while not victim.resetting and world.clock.now < end:
            yield max(world.options.sync_delay // 4, 50)
    else:
        yield int(rng.log_uniform(1, 4 * world.options.election_timeout))
    if kind == "cut":
        links = _around(world, victim)
        world.network.cut(links)
        yield rng.between(1, world.options.election_timeout)
        world.network.reconnect(links)
        return
    hit = _leader(world) if kind == "sender" else victim
    if hit is not None and hit.raw is not None:
        hit.crash(power=kind == "power")
        yield rng.between(1, world.options.election_timeout)
        hit.restart()


def _around(world: World, process: Process) -> list[tuple[int, int]]:
    others = [node_id for node_id in world.processes if node_id != process.node_id]
    return [(process.node_id, other) for other in others] + [(other, process.node_id) for other in others]


def late_appends(world: World, rng: SimRng) -> Script[None]:
    """Delay a follower's appends until the leader has compacted their entries, and then deliver the newest one first.

    The follower rejects it and gets a snapshot. The other appends arrive during that transfer.
    """
    options = world.options
    leader = _leader(world)
    others = [process for process in world.processes.values() if process is not leader and process.raw is not None]
    if leader is None or not others:
        return
    victim = rng.choice(others)
    victim.note("late_appends", f"of n{leader.node_id:x}")
    hold = world.network.hold(victim.node_id, (AppendEntries,))
    for _ in range(rng.between(2, 4)):
        world.ask(leader, WRITE)
        yield options.round_trip
    yield 3 * options.round_trip
    world.compact(leader, share=1, crash=False, window=0)
    world.network.release_newest(hold)
    for _ in range(40):
        incoming = victim.disk.incoming
        if incoming is not None and incoming.chunks >= options.snapshot_chunks - 1:
            break
        yield max(options.network_delay // 2, options.chunk_time // 2)
    world.network.release(hold)


def late_handover(world: World, rng: SimRng) -> Script[None]:
    """Restart the target of a leadership transfer, and deliver its TimeoutNow before it has heard from its leader."""
    leader = _leader(world)
    if leader is None:
        return
    target = rng.choice([process for process in world.processes.values() if process is not leader] or [leader])
    hold = world.network.hold(target.node_id, (TimeoutNow,))
    leader.note("late_handover", f"to n{target.node_id:x}")
    leader.transfer(target.node_id)
    for _ in range(world.options.election_ticks):
        if hold.held:
            break
        yield world.options.tick
    if hold.held and rng.chance(0.5):
        yield from _overtake(world, rng, leader, hold)
        return
    link = [(leader.node_id, target.node_id)]
    world.network.cut(link)
    target.crash(power=rng.chance(0.5))
    yield rng.between(1, 2 * world.options.network_delay)
    target.restart()
    world.network.release(hold)
    yield world.options.round_trip
    world.network.reconnect(link)


def _overtake(world: World, rng: SimRng, old: Process, handover: Hold) -> Script[None]:
    """Deliver the TimeoutNow after the leader has given up the transfer, and hide the resulting election from it.

    The old leader must not serve reads from its lease (S-40), nor rely on a follower that has also missed the election
    (S-39).
    """
    yield int((world.options.election_ticks + 2) * world.options.tick / old.clock_rate)
    followers = [one for one in world.processes.values() if one.node_id not in {old.node_id, handover.to}]
    reader = old if world.options.lease_reads or not followers else rng.choice(followers)
    unaware = {old.node_id, reader.node_id}
    links = [(other, one) for one in sorted(unaware) for other in world.processes if other not in unaware]
    world.network.cut(links)
    world.network.release(handover)
    yield from _read_of_replaced(world, rng, reader)
    world.network.reconnect(links)


def amnesia(world: World, rng: SimRng) -> Script[None]:
    """Cut one node off so that it requests votes, and restart the other voters so that they forget their leader."""
    old = _leader(world)
    others = [process for process in world.processes.values() if process is not old and process.raw is not None]
    if old is None or len(others) < 2:
        return
    candidate = rng.choice(others)
    old.note("amnesia", f"for n{candidate.node_id:x}")
    # Only a node with an up to date log gets votes, so nothing may be written meanwhile.
    world.quiet_until = world.clock.now + 3 * world.options.election_timeout
    yield 4 * world.options.round_trip
    link = (old.node_id, candidate.node_id)
    world.network.cut([link, link[::-1]])
    voters = [process for process in others if process is not candidate]
    asked = [world.network.hold(voter.node_id, (RequestVote,)) for voter in voters]
    for _ in range(3 * world.options.election_ticks):
        yield world.options.tick
        if any(hold.held for hold in asked):
            break
    hold = world.network.hold(old.node_id)
    links = [(old.node_id, other.node_id) for other in others]
    world.network.cut(links)
    for voter in voters:
        if voter.raw is not None:
            voter.crash(power=False)
            voter.restart()
    for request in asked:
        world.network.release(request)
    world.quiet_until = 0
    yield from _read_of_replaced(world, rng, old)
    world.network.release(hold)
    world.network.reconnect([*links, link, link[::-1]])


def _read_of_replaced(world: World, rng: SimRng, old: Process) -> Script[None]:
    """Wait until a new leader has committed a write, and then send a read to `old`, which is still in the old term."""
    options = world.options
    term = old.raw.term if old.raw is not None else 0
    for _ in range(4 * options.election_ticks):
        yield max(options.tick // 4, options.network_delay)
        new = _leader(world)
        if new is not None and new.raw is not None and new.raw.term > term:
            world.ask(new, WRITE)
            yield rng.between(1, 3) * options.round_trip
            break
    world.ask(old, READ)
    yield rng.between(1, options.tick)


def _leader(world: World) -> Process | None:
    """The leader of the newest term."""
    leaders = [p for p in world.processes.values() if p.raw is not None and p.raw.role is Role.LEADER and not p.paused]
    return max(leaders, key=lambda process: process.raw.term if process.raw is not None else 0, default=None)


SCRIPTS: Final[dict[str, Callable[[World, SimRng], Script[None]]]] = {
    "usurp": usurp,
    "late_answer": late_answer,
    "amnesia": amnesia,
    "lag": lag,
    "late_appends": late_appends,
    "late_handover": late_handover,
    "fork": fork,
}
