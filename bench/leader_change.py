"""Measures how long no write succeeds after a kill -9 of the leader.

The other members receive a put every few milliseconds, round-robin, and any number of puts may be waiting. So a put
succeeds as soon as writes are possible again, and the longest time between two successful responses is the outage.
"""

import asyncio
import random
import time
from typing import Final

from bench.channel import Channel, dial
from bench.clusters import ELECTION_MS, HEARTBEAT_MS
from bench.measure import Numbers, RefusedError, Scene
from bench.messages import PUT, Keys

EVERY_SECONDS: Final = 0.005
BEFORE_SECONDS: Final = 0.3  # of undisturbed writes
AFTER_SECONDS: Final = 0.5  # of writes that succeed again
LIMIT_SECONDS: Final = 20.0


class Writer:
    """Sends puts at a steady rate, round-robin to some members, and records when each one succeeds."""

    def __init__(self, channels: list[Channel], keys: Keys) -> None:
        self._channels = channels
        self._put = keys.put(value_bytes=64)
        self.answered: list[float] = []

    async def run(self) -> None:
        """Send puts until cancelled."""
        number = 0
        while True:
            self._channels[number % len(self._channels)].call(PUT, self._put.message(), self._done)
            number += 1
            await asyncio.sleep(EVERY_SECONDS)

    def _done(self, status: int, response: bytes) -> None:
        if not status:
            self.answered.append(time.perf_counter())

    def gap(self) -> float:
        """Return the longest time between two successful responses, in seconds."""
        return max(later - earlier for earlier, later in zip(self.answered, self.answered[1:], strict=False))


async def killed(scene: Scene) -> Numbers:
    """Kill the leader while puts go on, and measure the outage. All members run afterwards."""
    members = scene.members
    leader = scene.leader
    others = [number for number in range(members.size) if number != leader]
    channels = [await dial(members.urls[number], members.context) for number in others]
    writer = Writer(channels, scene.keys)
    writing = asyncio.create_task(writer.run())
    try:
        await asyncio.sleep(BEFORE_SECONDS + random.random() * HEARTBEAT_MS / 1000)  # anywhere between heartbeats
        began = time.perf_counter()
        members.kill(leader)
        await _until_answered(writer, began)
    finally:
        writing.cancel()
        await asyncio.gather(writing, return_exceptions=True)
        for channel in channels:
            await channel.close()
    members.start_member(leader)
    scene.leader = await members.settled()
    if scene.leader == leader:
        raise RefusedError("the leader is the same as before")
    return {"gap_ms": writer.gap() * 1000}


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
