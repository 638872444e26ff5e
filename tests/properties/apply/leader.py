"""A cluster of one real member in virtual time: the real services, checks, Raft node, log and RocksDB."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from dataclasses import replace
from itertools import count
from pathlib import Path

from kvstore.auth.settings import AuthSettings
from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.mvcc.store import StoreOptions
from kvstore.rpc import make_server
from kvstore.rpc.server.local import Origin
from kvstore.server.data.directory import open_member
from kvstore.server.server import KvServer
from kvstore.services import register
from kvstore.settings.config import ServerConfig
from raft.runtime import Runtime
from raft.transport.grpc import PeerIdentity
from raft.types import Entry
from tests.sim.member.environment import Environment
from tests.sim.member.network import SimLeaderCalls, SimTransport

WALL = 1_800_000_000 * 10**9
URL = "http://leader:2380"


def store_options(steps: int) -> StoreOptions:
    """Return store options that yield after `steps` steps rather than by the clock, so that seeds replay exactly."""
    return StoreOptions(slice_ns=steps, clock=count().__next__)


class Leader:
    def __init__(self, env: Environment, path: Path) -> None:
        self.log: dict[int, Entry] = {}  # applied entries that the followers have not applied yet
        self.token = ""
        self._env = env
        self._skipped = 0  # the total simulated downtime in nanoseconds
        self._config = ServerConfig(
            name="leader",
            data_dir=path,
            listen_peer_urls=(URL,),
            initial_advertise_peer_urls=(URL,),
            initial_cluster=(("leader", (URL,)),),
            auth=AuthSettings(bcrypt_cost=4, token_ttl=10**6),
        )

    async def start(self) -> None:
        env = self._env
        process = self._env.loop.root
        rng = env.options.stream("leader")
        self._member = await open_member(self._config, None, store_options(8), lambda: 1)
        # Start at the lowest feature level, like a cluster that an older release created. The first request that needs
        # a higher level raises it.
        self._member = replace(self._member, bootstraps_with_features=False)
        identity = self._member.identity
        transport = SimTransport(env.network, process, PeerIdentity(identity.cluster_id, identity.member_id, 1))
        server = self.server = KvServer(
            self._config,
            self._member,
            transport,
            Runtime(clock=process.clock, rng=rng),
            lambda: WALL + self._skipped + process.clock(),
            make_leader_calls=lambda server: SimLeaderCalls(server, env.network, transport),
        )
        machine = server.node._state_machine
        apply = machine.apply

        async def recorded(entries: list[Entry]) -> None:
            self.log.update({entry.index: entry for entry in entries})
            await apply(entries)

        machine.apply = recorded
        rpc = make_server()
        self.methods = rpc.local
        self._services = register(rpc, server)
        self._services.start()
        self.failure = asyncio.ensure_future(server.wait_failed())
        await server.start()
        await asyncio.wait_for(server.published.wait(), 60)

    async def restart(self, down_seconds: int) -> None:
        await self._services.stop()
        await self.server.stop()
        self.failure.cancel()
        self._member.store.close()
        self._member.release()
        self._skipped += down_seconds * 10**9
        await self.start()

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
