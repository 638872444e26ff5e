"""A cluster of one real member in virtual time: the real services, checks, Raft node, log and RocksDB."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from dataclasses import replace
from pathlib import Path

from kvstore.auth.settings import AuthSettings
from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.member.server import KvServer
from kvstore.rpc.server.local import Origin
from raft.testing.loop import SECOND
from raft.types import Entry
from tests.sim.member.environment import Environment
from tests.sim.member.member import Member
from tests.sim.member.options import Options
from tests.sim.scripted_cluster import until

_OPTIONS = Options(
    members=1,
    settings={"auth": AuthSettings(bcrypt_cost=4, token_ttl=10**6)},
    slice_steps=8,
    sync_delay=0,
    thread_delay=0,
)


class Leader(Member):
    def __init__(self, seed: int, path: Path) -> None:
        env = Environment(replace(_OPTIONS, seed=seed), path, trace=None)
        super().__init__(env, 1, on_server=Leader._record_entries, has_real_disk=True)
        self.log: dict[int, Entry] = {}  # applied entries that the followers have not applied yet
        self.token = ""

    def _record_entries(self, server: KvServer) -> None:
        machine = server.node._state_machine
        apply = machine.apply

        async def recorded(entries: list[Entry]) -> None:
            self.log.update({entry.index: entry for entry in entries})
            await apply(entries)

        machine.apply = recorded

    async def boot(self) -> None:
        self.start(clock=self.env.loop.now)  # the test calls into the member, so their clocks must agree
        await until(lambda: self.is_published, seconds=60)

    async def restart(self, down_seconds: int) -> None:
        self.stop()
        await until(lambda: self.process is None, seconds=60)
        self.wall_offset += down_seconds * SECOND
        await self.boot()

    def _origin(self, seconds: float, key: str = "") -> Origin:
        metadata = {"token": self.token, IDEMPOTENCY_KEY: key}
        return Origin({name: text for name, text in metadata.items() if text}, timeout=seconds)

    async def call(self, path: str, request: bytes, seconds: float = 60, key: str = "") -> bytes:
        """Make a unary call and return the encoded response. Raise KvError on failure."""
        return await self.methods.call(path, request, self._origin(seconds, key))

    async def stream(self, path: str, requests: list[bytes], seconds: float, take: Callable[[bytes], None]) -> None:
        """Send the requests on a stream that stays open for `seconds`, and pass each response to `take`.

        Raise KvError if the stream fails.
        """

        async def sent() -> AsyncIterator[bytes]:
            for request in requests:
                yield request
            await asyncio.sleep(seconds)

        async with aclosing(self.methods.stream(path, sent(), self._origin(2 * seconds))) as responses:
            async for response in responses:
                take(response)
