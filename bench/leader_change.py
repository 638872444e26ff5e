"""Measures how long no write succeeds when the leader changes, by a planned transfer or by kill -9.

The other members receive a put every few milliseconds, round-robin, and any number of puts may be waiting. So a put
succeeds as soon as writes are possible again, and the longest time between two successful responses is the outage.
"""

import asyncio
import random
import time
from collections import Counter
from typing import Any, Final

from bench.channel import Channel, dial
from bench.clusters import ELECTION_MS, HEARTBEAT_MS, Members
from bench.measure import Numbers, RefusedError, Scene
from bench.messages import PUT, Keys
from kvstore.pb import rpc_pb2 as pb

EVENTS: Final = ("planned", "kill -9")
EVERY_SECONDS: Final = 0.005
BEFORE_SECONDS: Final = 0.3  # of undisturbed writes
AFTER_SECONDS: Final = 0.5  # of writes that succeed again
LIMIT_SECONDS: Final = 20.0
MOVE_LEADER: Final = "/etcdserverpb.Maintenance/MoveLeader"


class Writer:
    """Sends puts at a steady rate, round-robin to some members, and records when each one succeeds."""

    def __init__(self, channels: list[Channel], keys: Keys) -> None:
        self._channels = channels
        self._put = keys.put(value_bytes=64)
        self.answered: list[float] = []
        self.failed: Counter[int] = Counter()  # by gRPC status

    async def run(self) -> None:
        """Send puts until cancelled."""
        number = 0
        while True:
            self._channels[number % len(self._channels)].call(PUT, self._put.message(), self._done)
            number += 1
            await asyncio.sleep(EVERY_SECONDS)

    def _done(self, status: int, response: bytes) -> None:
        if status:
            self.failed[status] += 1
        else:
            self.answered.append(time.perf_counter())

    def gap(self) -> float:
        """Return the longest time between two successful responses, in seconds."""
        return max(later - earlier for earlier, later in zip(self.answered, self.answered[1:], strict=False))


async def change(members: Members, leader: int, event: str, keys: Keys) -> tuple[int, dict[str, Any]]:
    """Changes the leader while puts go on. Returns the new leader and the result; all members run afterwards."""
    others = [number for number in range(members.size) if number != leader]
    channels = [await dial(members.urls[number], members.context) for number in others]
    writer = Writer(channels, keys)
    writing = asyncio.create_task(writer.run())
    try:
        await asyncio.sleep(BEFORE_SECONDS + random.random() * HEARTBEAT_MS / 1000)  # anywhere between heartbeats
        began = time.perf_counter()
        if event == "planned":
            target = await members.state(random.choice(others))
            assert target is not None, "a member that writes go to does not answer"
            move = pb.MoveLeaderRequest(targetID=target.member_id)
            await members.ask(leader, MOVE_LEADER, move.SerializeToString())
        else:
            members.kill(leader)
        await _until_answered(writer, began)
    finally:
        writing.cancel()
        await asyncio.gather(writing, return_exceptions=True)
        for channel in channels:
            await channel.close()
    if event == "kill -9":
        members.start_member(leader)
    now = await members.settled()
    if now == leader:
        raise RefusedError(f"{event}: the leader is the same as before")
    return now, {
        "event": event,
        "gap_ms": writer.gap() * 1000,
        "answered": len(writer.answered),
        "failed": dict(writer.failed),
    }


async def _until_answered(writer: Writer, began: float) -> None:
    """Waits until writes have succeeded for a while after the change."""
    while time.perf_counter() - began < LIMIT_SECONDS:
        await asyncio.sleep(0.02)
        after = [one for one in writer.answered if one > began]
        # The first responses may predate the change, so the outage may still be to come.
        changed = time.perf_counter() - began > 2 * ELECTION_MS / 1000 + AFTER_SECONDS
        if changed and len(after) > 10 and time.perf_counter() - after[-1] < 0.1:
            return
    raise RefusedError(f"no write went through within {LIMIT_SECONDS:.0f} s")


async def killed(scene: Scene) -> Numbers:
    """Measure the row `failover`: the write outage after a kill of the leader."""
    scene.leader, seen = await change(scene.members, scene.leader, "kill -9", scene.keys)
    return {"gap_ms": seen["gap_ms"]}
