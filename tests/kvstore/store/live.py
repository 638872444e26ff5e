"""Several real members in one process, with logs, stores, sockets and services. Election timeouts are short.

async with Live(tmp_path, 3) as live:
    leader = await live.leader()
    new = await live.add("m4")        # by the API, then started with --initial-cluster-state=existing
    await live.stub(leader).MemberRemove(...)
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from kvstore.errors import Code, KvError
from kvstore.member.server import KvServer
from kvstore.member.services import register
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import rpc_pb2_grpc
from kvstore.rpc import make_peer_channel, make_peer_server, make_server
from kvstore.settings.config import ServerConfig
from kvstore.store.data.directory import OpenMember, open_member
from raft.messages import AppendEntries, Message
from raft.runtime import Runtime
from raft.transport.grpc import GrpcTransport, PeerIdentity
from tests.support.clock import StallFreeClock
from tests.support.ports import free_ports
from tests.support.waiting import until

HEARTBEAT_MS = 30
ELECTION_MS = 300
WAIT_SECONDS = 30.0  # a hanging test fails after this time


async def refused(call: Any) -> KvError:
    """Await a call that must fail, and return its error as the client sees it."""
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return KvError(Code(error.code().value[0]), error.details() or "")
    raise AssertionError("the call went through")


class LiveMember:
    """One running member. `failed` holds the error if the member stopped on its own."""

    def __init__(self, config: ServerConfig) -> None:
        self.config = config
        self.skew_ns = 0  # how far this member's wall clock is ahead
        self.url = config.listen_client_urls[0]
        self.failed: BaseException | None = None
        self.running = False
        self.prepare: Callable[[KvServer], None] = lambda _: None  # called with each server before it starts

    async def open(self) -> None:
        """Open the data directory and create the server. This is the first half of `start`."""
        self.member: OpenMember = await open_member(self.config)
        identity = self.member.identity
        self.id = identity.member_id
        transport = GrpcTransport(
            PeerIdentity(identity.cluster_id, identity.member_id, identity.instance),
            list(self.config.listen_peer_urls),
            server_factory=make_peer_server,
            channel_factory=make_peer_channel,
        )
        is_short = self.config.election_timeout <= ELECTION_MS
        runtime = Runtime(clock=StallFreeClock(self.config.heartbeat_interval)) if is_short else Runtime()
        self.server = KvServer(
            self.config, self.member, transport, runtime=runtime, wall_clock=lambda: time.time_ns() + self.skew_ns
        )

    async def start(self) -> None:
        await self.open()
        self.prepare(self.server)
        self._rpc = make_server()
        self._services = register(self._rpc, self.server)
        self._services.start()
        self._watching = asyncio.create_task(self._watch())
        self._channel = make_peer_channel(self.url.removeprefix("http://"), [("grpc.use_local_subchannel_pool", 1)])
        self.running = True
        await self.server.start()
        await self._rpc.start([self.url])

    async def _watch(self) -> None:
        self.failed = await self.server.replica.wait_failed()

    async def stop(self) -> None:
        if not self.running:
            return
        self.running = False
        self._watching.cancel()
        await self._channel.close()
        await self._rpc.stop(0)
        await self._services.stop()
        with suppress(OSError):
            await self.server.stop()
        self.member.store.close()
        self.member.release()

    @property
    def cluster(self) -> Any:
        return rpc_pb2_grpc.ClusterStub(self._channel)

    @property
    def kv(self) -> Any:
        return rpc_pb2_grpc.KVStub(self._channel)

    @property
    def maintenance(self) -> Any:
        return rpc_pb2_grpc.MaintenanceStub(self._channel)

    @property
    def stub_lease(self) -> Any:
        return rpc_pb2_grpc.LeaseStub(self._channel)

    @property
    def stub_watch(self) -> Any:
        return rpc_pb2_grpc.WatchStub(self._channel)

    @property
    def leads(self) -> bool:
        return self.running and self.server.replica.leader_id == self.id


def drop_entries(leader: LiveMember, to: int = 0) -> Callable[[], None]:
    """Drop the log entries that the leader sends to member `to`, or to all members if `to` is 0.

    Heartbeats and reads still get through. Returns a function that restores normal delivery.
    """
    transport = leader.server.replica.transport
    send = transport.send

    def is_lost(message: Message) -> bool:
        if getattr(message, "vitals", None):
            return True  # or the member would find that it is stalled, if the test takes long enough
        return isinstance(message, AppendEntries) and bool(message.entries) and to in (0, message.to)

    transport.send = lambda messages: send([one for one in messages if not is_lost(one)])
    return lambda: setattr(transport, "send", send)


class Live:
    def __init__(self, path: Path, size: int, **settings: Any) -> None:
        self._path = path
        self._settings = settings
        self._peer_urls = {f"m{n}": f"http://127.0.0.1:{port}" for n, port in enumerate(free_ports(size), 1)}
        self.members: dict[str, LiveMember] = {}
        self.skews_ns: dict[str, int] = {}  # wall clock skews of the initial members, by name

    def config(self, name: str, peer_url: str, **settings: Any) -> ServerConfig:
        url = f"http://127.0.0.1:{free_ports(1)[0]}"
        names = {**self._peer_urls, name: peer_url}
        return ServerConfig(
            **{
                "name": name,
                "data_dir": self._path / name,
                "listen_client_urls": (url,),
                "advertise_client_urls": (url,),
                "listen_peer_urls": (peer_url,),
                "initial_advertise_peer_urls": (peer_url,),
                "initial_cluster": tuple((one, (at,)) for one, at in sorted(names.items())),
                "initial_cluster_given": True,
                "heartbeat_interval": HEARTBEAT_MS,
                "election_timeout": ELECTION_MS,
                # Otherwise, the warnings that a test sees would depend on how busy the machine is.
                "warning_unary_request_duration": 3600,
                "warning_apply_duration": 3600,
                **self._settings,
                **settings,
            }
        )

    def create(self) -> list[LiveMember]:
        """Create the initial members without starting them."""
        for name, peer_url in self._peer_urls.items():
            self.members[name] = LiveMember(self.config(name, peer_url))
            self.members[name].skew_ns = self.skews_ns.get(name, 0)
        return list(self.members.values())

    async def __aenter__(self) -> Live:
        self.create()
        try:
            await asyncio.gather(*[member.start() for member in self.members.values()])
            await until(self.all_published, "all published")
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.gather(*[member.stop() for member in self.members.values()])

    def all_published(self) -> bool:
        """Return whether all members have published. Only `instance` shows that, as names exist from the bootstrap."""
        running = self.running
        return all(
            len(one.server.replica.cluster.members()) == len(running)
            and all(row.instance for row in one.server.replica.cluster.members())
            for one in running
        )

    @property
    def running(self) -> list[LiveMember]:
        return [member for member in self.members.values() if member.running]

    async def leader(self, *, healthy: bool = True) -> LiveMember:
        """Wait until all members agree on a leader, and return that leader.

        With `healthy`, also wait until it has been connected to all members for long enough to allow a membership
        change.
        """
        found: list[LiveMember] = []

        def agreed() -> bool:
            found[:] = [member for member in self.running if member.leads]
            known = {member.server.replica.leader_id for member in self.running}
            agreed = len(found) == 1 and known == {found[0].id}
            return agreed and (not healthy or found[0].server.membership._checks.has_enough_connected_to_add())

        await until(agreed, "one healthy leader")
        return found[0]

    async def follower(self) -> LiveMember:
        leader = await self.leader()
        return next(member for member in self.running if member is not leader and not member.server.peers.is_learner)

    async def add(self, name: str, *, learner: bool = False, via: LiveMember | None = None) -> LiveMember:
        """Add a member, start it, and wait until it has published itself."""
        peer_url = f"http://127.0.0.1:{free_ports(1)[0]}"
        asked = via or await self.leader()
        answer = await asked.cluster.MemberAdd(pb.MemberAddRequest(peerURLs=[peer_url], isLearner=learner))
        member = self.members[name] = LiveMember(self.config(name, peer_url, initial_cluster_state="existing"))
        await member.start()
        assert member.id == answer.member.ID
        await member.server.replica.published.wait()
        return member
