"""Simulated watchers, each a stream with several watches. Some read slowly. A broken stream resumes on any member."""

import asyncio
from typing import Final, final

from kvstore.errors import NO_LEADER
from kvstore.pb import rpc_pb2 as pb
from raft.testing.loop import SECOND
from tests.sim.member.link import Stream
from tests.sim.member.raw.base import RawWorkload
from tests.sim.member.raw.client import Client, compact_now_and_then
from tests.sim.member.world import World
from tests.support.consistency.history import HIGH, LOW
from tests.support.consistency.watches import WatchLog

_RESUME_SECONDS: Final = 0.05


class Watchers(RawWorkload):
    name = "watchers"

    async def run(self) -> None:
        world = self.world
        self._watchers = [Watcher(world, number) for number in range(self.rng.between(2, 4))]
        self._watching = [self.testbed.start("watcher", watcher.run) for watcher in self._watchers]
        await asyncio.gather(*(Client(world, 100 + n).run() for n in range(4)), compact_now_and_then(world, 199))

    async def check(self) -> None:
        """Every watcher must get the last event. checks.py compares all that they got with the log."""
        last = max([revision for revision, is_raw in self.world.is_raw.items() if is_raw], default=0)
        for watcher in self._watchers:
            watcher.final_revision = last
        await asyncio.gather(*self._watching)


@final
class Watcher:
    def __init__(self, world: World, number: int) -> None:
        self._world = world
        self._rng = world.options.stream(f"watcher {number}")
        self._logs: dict[int, WatchLog] = {}
        self._next: int = 1  # the revision at which the main watch, which covers all keys, resumes
        self.final_revision: int | None = None
        self._main: WatchLog | None = None

    async def run(self) -> None:
        """Keep watching until the final revision is known and the main watch has delivered all events up to it."""
        world = self._world
        rng = self._rng
        while not self._is_done():
            member = rng.choice(world.members)
            if member.serves:
                await self._watch(member.name)
            await asyncio.sleep(_RESUME_SECONDS)

    def _is_done(self) -> bool:
        final = self.final_revision
        return final is not None and self._next > final

    async def _watch(self, name: str) -> None:
        world = self._world
        rng = self._rng
        loop = self._world.loop
        link = world.by_name[name].link
        self._logs = {}
        metadata = {"hasleader": "true"} if rng.chance(0.2) else {}
        read_seconds = rng.log_uniform(0.01, 0.3) if rng.chance(0.4) and not world.calm else 0
        stream = link.open("/etcdserverpb.Watch/Watch", metadata, self._receive, read_seconds)
        start = self._next
        if self.final_revision is None and rng.chance(0.2):  # sometimes begin in the past or in the future
            start = max(1, start + rng.below(40) - 30)
        self._main = self._create(name, stream, 1, start, whole=True)
        for watch_id in range(2, 2 + rng.below(3)):
            self._create(name, stream, watch_id, rng.choice([0, start, max(1, start - rng.below(40))]), whole=False)
        until = loop.now + int((0.5 + 8 * rng.random()) * SECOND)
        while not stream.ended.done() and loop.now < until and not self._caught_up():
            await asyncio.sleep(rng.random() * 0.3)
            if rng.chance(0.4):
                stream.write(pb.WatchRequest(progress_request=pb.WatchProgressRequest()).SerializeToString())
            if rng.chance(0.05) and len(self._logs) > 1:
                cancel = pb.WatchCancelRequest(watch_id=max(self._logs))
                stream.write(pb.WatchRequest(cancel_request=cancel).SerializeToString())
        if stream.ended.done() and stream.ended.result() == NO_LEADER:
            world.mark("watch_no_leader")
        stream.cancel()
        self._next = max(self._next, self._main.told + 1, self._compacted(self._main))

    def _caught_up(self) -> bool:
        final = self.final_revision
        return final is not None and self._main is not None and self._main.told >= final

    def _compacted(self, log: WatchLog) -> int:
        return max([response.compact_revision for response in log.responses], default=0)

    def _create(self, member: str, stream: Stream, watch_id: int, start: int, whole: bool) -> WatchLog:
        rng = self._rng
        request = pb.WatchCreateRequest(key=LOW, range_end=HIGH, start_revision=start, watch_id=watch_id)
        request.prev_kv = rng.chance(0.5)
        request.progress_notify = rng.chance(0.5)
        request.fragment = rng.chance(0.3)
        if not whole:
            # Some watches set the same flags as kvstore's client does when it resumes a watch.
            request.ttls = request.resumed = request.progress_notify
            epoch = self._world.begun // 250
            request.key = LOW + f"{epoch:04}/".encode()
            request.range_end = b"" if rng.chance(0.3) else request.key[:-1] + b"0"
            if not request.range_end:
                request.key += b"1"
            if rng.chance(0.3):
                request.filters.append(rng.choice([pb.WatchCreateRequest.NOPUT, pb.WatchCreateRequest.NODELETE]))
        log = WatchLog(member, request)
        self._logs[watch_id] = log
        self._world.watches.append(log)
        stream.write(pb.WatchRequest(create_request=request).SerializeToString())
        return log

    def _receive(self, message: bytes) -> None:
        response = pb.WatchResponse.FromString(message)
        if response.watch_id == -1 and not response.created:
            # A progress notification for the whole stream applies to each of its watches.
            for log in self._logs.values():
                if log.responses and not log.responses[-1].canceled:
                    log.took(response)
        elif response.watch_id in self._logs:
            self._logs[response.watch_id].took(response)
        else:
            self._world.complain(f"a stream has got a response for none of its watches\n{response}")
