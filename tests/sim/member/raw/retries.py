"""Simulated clients that give each write an idempotency key, and retry it on any member until they get a response.

All attempts of a write count as one operation. So the ordinary checks show whether the write took effect exactly once,
and whether the response comes from the attempt that took effect. Completed writes are also resent later, when a member
may have restarted or installed a snapshot, and must get the same response.
"""

import asyncio
from collections import deque
from typing import Any, Final, final

from kvstore.common.idempotency import IDEMPOTENCY_KEY, KEY_OUT_OF_TIME, KEY_REUSED, timed_key
from kvstore.errors import KvError
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.peer_pb2 import FeaturesResponse
from raft.testing.loop import SECOND
from tests.sim.member.raw.base import RawWorkload
from tests.sim.member.raw.client import BACKOFF_SECONDS, Client
from tests.sim.member.raw.records import Asked
from tests.sim.member.world import World
from tests.support.consistency.history import KeyState, Outcome

_REMEMBERED: Final = 30  # how many completed writes are kept for resending


class Retries(RawWorkload):
    name = "retries"

    async def run(self) -> None:
        await asyncio.gather(*(Retrier(self.world, number).run() for number in range(3)))


@final
class Retrier:
    def __init__(self, world: World, number: int) -> None:
        self._world = world
        self._rng = world.options.stream(f"retrier {number}")
        self._client = Client(world, 700 + number)
        self._finished: deque[Asked] = deque(maxlen=_REMEMBERED)
        # Idempotency keys without a timestamp are used only if cluster time is steady. Otherwise cluster time may jump
        # by minutes, which could expire such a key.
        self._is_time_steady = world.options.is_time_steady

    async def run(self) -> None:
        world = self._world
        rng = self._rng
        while not world.calm:
            await asyncio.sleep(rng.exponential(world.think) / SECOND)
            if self._finished and rng.chance(0.4):
                await self._send_again(rng.choice(list(self._finished)))
                continue
            answer = await self._call("/kvstore.v1.Peers/Features", b"", "")
            if isinstance(answer, bytes) and not world.calm:
                await self._write(FeaturesResponse.FromString(answer).log_time_ms)

    async def _write(self, time_ms: int) -> None:
        world = self._world
        rng = self._rng
        client = self._client
        request = pb.PutRequest(key=rng.choice(client.epoch_keys()), value=client.value(), prev_kv=rng.chance(0.5))
        asked = client.ask("put", rng.choice(world.members), request)
        asked.wrote = {request.key: request.value}
        if not (self._is_time_steady and rng.chance(0.5)):
            asked.request_id = timed_key(time_ms, asked.request_id)
        metadata = {"request-id": "", IDEMPOTENCY_KEY: asked.request_id}
        while (response := await client.finish(asked, "Put", pb.PutResponse, metadata=metadata)) is None:
            assert asked.error is not None
            self._check_error(asked, asked.error)
            asked.outcome = Outcome.UNKNOWN  # an earlier attempt may have succeeded
            await asyncio.sleep(BACKOFF_SECONDS)
            if world.calm or asked.error == KEY_OUT_OF_TIME:
                return
            asked.member = rng.choice(world.members).name
            asked.error = None
        if request.prev_kv:
            asked.saw = {request.key: KeyState.of(response.prev_kv) if response.HasField("prev_kv") else None}
        self._finished.append(asked)

    async def _send_again(self, asked: Asked) -> None:
        is_same = self._rng.chance(0.9)
        request = asked.request if is_same else pb.PutRequest(key=asked.request.key, value=b"another")
        answer = await self._call("/etcdserverpb.KV/Put", request.SerializeToString(), asked.request_id)
        if isinstance(answer, KvError):
            if is_same or answer != KEY_REUSED:
                self._check_error(asked, answer)
        elif not is_same or _told(pb.PutResponse.FromString(answer)) != _told(asked.response):
            self._world.complain(
                f"a repeat has not got the first response\n{pb.PutResponse.FromString(answer)}: {asked}"
            )

    def _check_error(self, asked: Asked, error: KvError) -> None:
        if error == KEY_REUSED or (error == KEY_OUT_OF_TIME and self._is_time_steady):
            self._world.complain(f"a repeat has failed with an unexpected error\n{error!r} for {asked}")

    async def _call(self, method: str, request: bytes, key: str) -> bytes | KvError:
        link = self._rng.choice(self._world.members).link
        try:
            return await link.call(method, request, 1.0, {IDEMPOTENCY_KEY: key})
        except KvError as error:
            return error.fresh()


def _told(response: Any) -> tuple[int, Any]:
    return response.header.revision, response.prev_kv
