"""Three real members with their gRPC, logs and stores. Only time, threads and TCP are simulated."""

import asyncio
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, NoReturn, TypeVar
from unittest.mock import AsyncMock, patch

from structlog.testing import capture_logs

from kvstore.member.opening import OpenedServer
from kvstore.member.serving import ServingMember
from kvstore.mvcc.engine import Engine
from kvstore.mvcc.engine.cold_reads import ColdReads
from kvstore.mvcc.store import StoreOptions
from kvstore.rpc import make_peer_channel, make_peer_server
from kvstore.rpc.server.acceptor import Acceptor
from kvstore.rpc.server.listener import Server
from kvstore.server.data.directory import open_member
from kvstore.server.server import KvServer
from kvstore.settings.config import ServerConfig
from raft.runtime import Runtime, SeededRng
from raft.testing.loop import MILLISECOND, Process
from raft.transport.grpc import GrpcTransport, PeerIdentity
from tests.sim.member.clocks import WALL
from tests.sim.member.environment import Environment
from tests.sim.member.machine import simulated_machine
from tests.sim.member.options import Options

NAMES: Final = ("m1", "m2", "m3")
SETTLING_SECONDS: Final = 8
T = TypeVar("T")


class Cluster:
    def __init__(self, env: Environment) -> None:
        self.env = env
        self.members: dict[Process, OpenedServer] = {}

    async def start(self) -> None:
        for number, name in enumerate(NAMES, 1):
            process = Process(self.env.loop, name, begins_at=number * 1037 * MILLISECOND)
            process.spawn(self._serve(process, number))
        await asyncio.sleep(SETTLING_SECONDS)

    @property
    def leader(self) -> Process:
        (leader,) = [process for process, member in self.members.items() if member.server.leads]
        return leader

    async def _serve(self, process: Process, number: int) -> None:
        name = process.name
        config = ServerConfig(
            name=name,
            data_dir=self.env.path / name,
            listen_peer_urls=(f"http://{name}:2380",),
            initial_advertise_peer_urls=(f"http://{name}:2380",),
            listen_client_urls=(f"http://{name}:2379",),
            advertise_client_urls=(f"http://{name}:2379",),
            initial_cluster=tuple((peer, (f"http://{peer}:2380",)) for peer in NAMES),
            initial_cluster_given=True,
        )
        factories = {"server_factory": make_peer_server, "channel_factory": make_peer_channel}
        data = await open_member(config, store_options=StoreOptions(clock=process.clock), **factories)
        runtime = Runtime(clock=process.clock, rng=SeededRng(number))
        identity = PeerIdentity(data.identity.cluster_id, data.identity.member_id, data.identity.instance)
        transport = GrpcTransport(identity, list(config.listen_peer_urls), runtime=runtime, **factories)
        server = KvServer(config, data, transport, runtime, lambda: WALL + self.env.loop.now)
        self.members[process] = OpenedServer(server, data)
        await ServingMember(config, self.members[process], "native", _die).serve(asyncio.Event(), lambda: None)

    def close(self) -> None:
        self.env.loop.bury()
        for _, data in self.members.values():
            data.storage.close()
            data.store.close()
            data.release()


def _die(error: BaseException) -> NoReturn:
    raise error


def simulate(scenario: Callable[[Cluster], Awaitable[T]]) -> T:
    def add_port(server: Server, address: str, tls: Any) -> int:
        env.tcp.listen(address, lambda: Acceptor(server.shared, None))
        return int(address.rpartition(":")[2])

    with (
        tempfile.TemporaryDirectory() as path,
        capture_logs(),
        patch.object(Server, "add_port", add_port),
        patch("kvstore.rpc.server.native.can_listen", AsyncMock()),
        # Whether these two are called depends on how long real reads take.
        patch.object(ColdReads, "note_slow_read", lambda *_: None),
        patch.object(Engine, "note_slow_scan", lambda *_: None),
    ):
        env = Environment(Options(client_delay=MILLISECOND // 5, client_grain=1), Path(path), trace=None)
        cluster = Cluster(env)
        with simulated_machine(env.loop, env.tcp, seed=1):
            try:
                env.loop.run_until_complete(cluster.start())
                assert not env.loop.errors, env.loop.errors
                result = env.loop.run_until_complete(scenario(cluster))
                assert not env.loop.errors, env.loop.errors
                return result
            finally:
                cluster.close()
