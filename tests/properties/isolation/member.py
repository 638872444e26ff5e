"""The member under test: a real KvServer with all services and access checks, in virtual time and without sockets."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest.mock import Mock

from google.protobuf import message_factory

from kvstore.auth.methods import METHODS
from kvstore.auth.settings import AuthSettings, JwtOptions
from kvstore.errors import Code, KvError
from kvstore.mvcc.store import StoreOptions
from kvstore.pb import POOL
from kvstore.rpc.server.base import CallHandler, StreamHandlerFactory
from kvstore.rpc.server.counts import Counts
from kvstore.rpc.server.gate import Gate
from kvstore.rpc.server.generated import WrappingRegistry
from kvstore.rpc.server.interface import RpcServer
from kvstore.rpc.server.local import LocalMethods, Origin
from kvstore.server.data.directory import open_member
from kvstore.server.server import KvServer
from kvstore.services import register
from kvstore.settings.config import ServerConfig
from raft.runtime import Runtime, SeededRng
from raft.storage.segmented import SegmentedStorage
from raft.testing.disk import SimFileSystem
from raft.testing.loop import SECOND, SimLoop
from raft.testing.sim.rng import SimRng
from raft.transport.grpc import PeerIdentity
from tests.sim.member.engine import MemoryEngine, RowsOnDisk
from tests.sim.member.network import Network, SimLeaderCalls, SimTransport
from tests.sim.member.options import Options

TOKEN_SECONDS: Final = 2  # short, so that most streams outlive their token
AS_ROOT: Final = Origin(common_name="root")  # logs in with a client certificate, which does not expire as tokens do
PATHS: Final = {path.rpartition(".")[2]: path for path in METHODS}  # by short name, such as "KV/Put"
_EPOCH: Final = 1_700_000_000 * SECOND
_PEER_URL: Final = "http://member:2380"


class LocalServer(RpcServer):
    """An RPC server that only callers in this process can reach."""

    def __init__(self) -> None:
        super().__init__()
        self.counts = Counts()
        self.local = LocalMethods(self.counts)

    def add_calls(self, method: str, handler: CallHandler) -> None:
        self.local.add_calls(method, handler, Gate(self, method))

    def add_stream(self, method: str, factory: StreamHandlerFactory) -> None:
        self.local.add_stream(method, factory, Gate(self, method))

    def add_servicer(self, add_to_server: Callable[[Any, Any], None], servicer: object) -> None:
        add_to_server(servicer, WrappingRegistry(Mock(), set(), partial(Gate, self), self.local))

    async def start(self, urls: list[str]) -> list[str]:
        return urls

    async def stop(self, grace: float) -> None:
        pass


class Member:
    """A cluster of one member. Its disk and its threads take no virtual time."""

    server: KvServer

    def __init__(self, loop: SimLoop, path: Path, seed: int, uses_jwt: bool) -> None:
        self.loop = loop
        self.uses_jwt = uses_jwt
        self.rpc = LocalServer()
        self.exchanges: list[Exchange] = []
        self._seed = seed
        secret = path / "jwt-secret"
        secret.write_text("0123456789abcdef" * 4)
        jwt = JwtOptions("HS256", None, secret, TOKEN_SECONDS) if uses_jwt else None
        self._config = ServerConfig(
            name="member",
            data_dir=path / "data",
            listen_peer_urls=(_PEER_URL,),
            initial_advertise_peer_urls=(_PEER_URL,),
            initial_cluster=(("member", (_PEER_URL,)),),
            initial_cluster_given=True,
            sync="inline",
            auth=AuthSettings(jwt=jwt, token_ttl=TOKEN_SECONDS, bcrypt_cost=4, by_certificate=True),
        )

    async def start(self) -> None:
        loop = self.loop
        process = self.loop.root
        seed = self._seed
        files = SimFileSystem(SimRng(seed, "files"))
        opened = self._opened = await open_member(
            self._config,
            lambda _: SegmentedStorage(Path("log"), segment_bytes=1 << 16, file_system=files),
            StoreOptions(clock=lambda: 0, engine=lambda path: MemoryEngine(path, RowsOnDisk().at(path), process)),
            lambda: random.Random(seed).getrandbits(62) | 1,
        )
        identity = opened.identity
        network = Network(Options(seed=seed), loop, Counter())
        transport = SimTransport(
            network, process, PeerIdentity(identity.cluster_id, identity.member_id, identity.instance)
        )
        self.server = KvServer(
            self._config,
            opened,
            transport,  # type: ignore[arg-type]
            Runtime(clock=process.clock, rng=SeededRng(seed)),
            lambda: _EPOCH + loop.now,
            make_leader_calls=lambda server: SimLeaderCalls(server, network, transport),
        )
        register(self.rpc, self.server).start()
        await self.server.start()
        await self.server.published.wait()
        await asyncio.sleep(5)  # until the cluster has agreed on its version and feature level

    async def cancel_calls(self) -> None:
        for exchange in self.exchanges:
            exchange.cancel()
        await self.advance()

    def release(self) -> None:
        """Unlock the data directory."""
        self._opened.release()

    async def advance(self, nanoseconds: int = 1) -> None:
        """Advance virtual time. One nanosecond is enough to run everything that is not waiting for a timer."""
        woken = self.loop.create_future()
        self.loop.at(self.loop.now + nanoseconds, woken.set_result, None)
        await woken

    async def call(self, method: str, request: Any, origin: Origin = AS_ROOT) -> Any:
        """Make a unary call and return its response. Raises KvError."""
        return _parse(method, await self.rpc.local.call(PATHS[method], request.SerializeToString(), origin))


class Exchange:
    """One call of any kind, which runs in the background and collects its responses."""

    def __init__(self, member: Member, method: str, request: Any, origin: Origin) -> None:
        self.error: KvError | None = None
        self.sent = b""  # all requests, encoded
        self._responses: list[Any] = []
        self._requests: asyncio.Queue[bytes] = asyncio.Queue()
        self.send(request)
        self._task = asyncio.create_task(self._run(member.rpc.local, method, origin))
        member.exchanges.append(self)

    @property
    def is_open(self) -> bool:
        return not self._task.done()

    def send(self, request: Any) -> None:
        self.sent += request.SerializeToString()
        self._requests.put_nowait(request.SerializeToString())

    def take_responses(self) -> list[Any]:
        """Return the responses that have arrived since the previous call of this method."""
        if self._task.done() and not self._task.cancelled():
            self._task.result()  # re-raises any unexpected exception
        responses = self._responses
        self._responses = []
        return responses

    def cancel(self) -> None:
        self._task.cancel()

    async def _run(self, local: LocalMethods, method: str, origin: Origin) -> None:
        try:
            if not _descriptor(method).server_streaming:
                self._responses.append(_parse(method, await local.call(PATHS[method], self.sent, origin)))
                return
            async with aclosing(local.stream(PATHS[method], self._outgoing(), origin)) as stream:
                async for raw in stream:
                    response = _parse(method, raw)
                    self._responses.append(response)
                    if method == "Watch/Watch" and response.canceled:  # each stream has only one watch
                        raise KvError(Code.CANCELLED, response.cancel_reason)
        except KvError as error:
            self.error = error

    async def _outgoing(self) -> AsyncIterator[bytes]:
        while True:
            yield await self._requests.get()


def empty_request(method: str) -> Any:
    return message_factory.GetMessageClass(_descriptor(method).input_type)()


def _parse(method: str, raw: bytes) -> Any:
    return message_factory.GetMessageClass(_descriptor(method).output_type).FromString(raw)


def _descriptor(method: str) -> Any:
    return POOL.FindMethodByName(PATHS[method][1:].replace("/", "."))
