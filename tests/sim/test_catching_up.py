"""Tests that a slow copy of the store finishes in a simulated cluster, although the log moves on meanwhile."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest

from kvstore.errors import TIMEOUT
from kvstore.pb.rpc_pb2 import CORRUPT, AlarmRequest, PutRequest
from kvstore.store.data.snapshots import sharing
from kvstore.store.membership.leader_calls import READ_STATE
from kvstore.store.node_settings import node_config
from kvstore.store.state.command import Op
from raft.receiving import SnapshotInstaller
from tests.sim.member.member import Member
from tests.sim.member.network import SimLeaderCalls
from tests.sim.member.world import World
from tests.sim.scripted_cluster import simulate, start, until

pytestmark = pytest.mark.slow

RATE = 64 << 10
COPY_SECONDS = 8
SETTINGS = {"snapshot_count": 5, "snapshot_catchup_entries": 0, "snapshot_bytes_per_second": RATE}


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.store.data.snapshots.sharing.PIECE_BYTES", RATE // 4)
    monkeypatch.setattr(
        "kvstore.store.replica.node_config", lambda *arguments: replace(node_config(*arguments), snapshot_pin_bytes=1)
    )


async def write(member: Member, value: bytes = b"") -> None:
    """Write enough entries for a compaction of the log."""
    for request in [PutRequest(key=b"%d" % len(value), value=value), *[PutRequest(key=b"k", value=bytes(500))] * 10]:
        await member.spawn(member.server.replica.propose_one(Op.PUT, request.SerializeToString()))
    await asyncio.sleep(0.3)


def copy(meanwhile: Callable[[World, Member, Member, Member], Awaitable[None]]) -> str:
    """Call `meanwhile` during a copy, check that one installed snapshot suffices, and return the trace."""

    async def script(world: World) -> None:
        leader, source, receiver = await start(world.members)
        receiver.kill(power=False)
        await write(leader, random.Random(1).randbytes(COPY_SECONDS * RATE))
        receiver.start()
        await until(lambda: any(receiver.config.data_dir.glob("*.part/*")))
        await meanwhile(world, leader, source, receiver)
        assert not world.marks["snapshot_installed"]
        await until(lambda: receiver.is_published, seconds=60)
        assert receiver.server.store.get_latest(b"k") == leader.server.store.get_latest(b"k")
        assert (world.marks["snapshot_installed"], world.marks["snapshot_pushed"]) == (1, 0)

    return simulate(script, settings=SETTINGS, segment_bytes=1024)


def test_leader_keeps_its_log_while_the_disk_has_room() -> None:
    trace = copy(lambda world, leader, source, receiver: write(leader))
    assert trace.count("took a snapshot") == 1


def test_leader_without_room_says_so_and_starts_a_newer_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.store.data.snapshots.catching_up.free_disk_bytes", lambda path: 0)
    trace = copy(lambda world, leader, source, receiver: write(leader))
    assert "gave up the log that it kept" in trace
    assert "for lack of disk space" in trace


@pytest.mark.parametrize("step", ["write", pytest.param("finish", marks=pytest.mark.long)])
def test_attempt_fails_if_the_disk_of_the_receiver_hangs(monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    monkeypatch.setattr("kvstore.store.data.snapshots.stalls.STALL_SECONDS", 2)
    working = getattr(SnapshotInstaller, step)

    async def hang_once(*arguments: object) -> None:
        monkeypatch.setattr(SnapshotInstaller, step, working)
        await asyncio.sleep(3600)

    async def break_disk(*arguments: object) -> None:
        monkeypatch.setattr(SnapshotInstaller, step, hang_once)

    assert "has not responded for 2 s" in copy(break_disk)


def test_attempt_fails_if_the_disk_of_the_source_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.store.data.snapshots.stalls.STALL_SECONDS", 2)
    working = sharing.in_thread

    async def hang_once(work: object) -> None:
        monkeypatch.setattr(sharing, "in_thread", working)
        await asyncio.sleep(3600)

    async def break_disk(*arguments: object) -> None:
        monkeypatch.setattr(sharing, "in_thread", hang_once)

    assert "disk has not responded for 2 s" in copy(break_disk)


def test_copy_goes_on_although_a_piece_takes_over_a_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    piece_bytes = 70_000
    monkeypatch.setattr(sharing, "PIECE_BYTES", piece_bytes)
    ask = SimLeaderCalls.ask

    async def ask_slowly(calls: SimLeaderCalls, member: int, method: str, request: bytes, timeout: float) -> bytes:
        response = await ask(calls, member, method, request, timeout)
        if method == READ_STATE:
            seconds = len(response) / 1000
            await asyncio.sleep(min(seconds, timeout))
            if seconds > timeout:
                raise TIMEOUT.fresh()
        return response

    async def script(world: World) -> None:
        leader, _, receiver = await start(world.members)
        receiver.kill(power=False)
        await write(leader, random.Random(1).randbytes(piece_bytes))
        receiver.start()
        await until(lambda: receiver.is_published, seconds=200)

    monkeypatch.setattr(SimLeaderCalls, "ask", ask_slowly)
    trace = simulate(script, settings=SETTINGS | {"snapshot_bytes_per_second": 0}, segment_bytes=1024)
    assert trace.count("took a snapshot") == 1


def test_leader_with_a_corrupt_alarm_provides_no_snapshot() -> None:
    async def script(world: World) -> None:
        leader, healthy, receiver = await start(world.members)
        receiver.kill(power=False)
        await write(leader)
        alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=leader.id, alarm=CORRUPT)
        await leader.spawn(leader.server.replica.propose_one(Op.ALARM, alarm.SerializeToString()))
        healthy.kill(power=False)
        receiver.start()
        await asyncio.sleep(10)
        assert not world.marks["snapshot_installed"]
        await start([healthy])
        await until(lambda: receiver.is_published, seconds=60)

    assert "a corrupt member provides no snapshot" in simulate(script, settings=SETTINGS, segment_bytes=1024)


def test_leader_replaces_a_killed_source_without_a_quorum() -> None:
    async def kill_source(world: World, leader: Member, source: Member, receiver: Member) -> None:
        source.kill(power=False)
        leader.kill(power=False)  # in its next term, it can commit nothing before the copy is done
        leader.start()

    copy(kill_source)


@pytest.mark.long
def test_copy_survives_a_power_cut_of_the_receiver() -> None:
    async def kill_receiver(world: World, leader: Member, source: Member, receiver: Member) -> None:
        receiver.kill(power=True)
        await write(leader)
        receiver.start()

    copy(kill_receiver)


@pytest.mark.long
def test_copy_continues_from_its_source_under_a_new_leader() -> None:
    async def move_leader(world: World, leader: Member, source: Member, receiver: Member) -> None:
        await leader.spawn(leader.server.leadership.move_to(source.server.replica.member_id))
        await asyncio.sleep(1)
        await write(source)
        assert not any(leader.config.data_dir.glob("snapshot-*"))

    copy(move_leader)
