"""Runs one member as a process: starts it, serves, and stops it.

    settings -> data directory -> node -> replay -> client port -> published -> "ready to serve client requests"

The client port opens once all entries known to be committed have been replayed. That needs no quorum, and neither do
serializable reads. "ready" is logged when this member's name and URLs have gone through the log, which proves that
there is a quorum.

The exit code is 0 after SIGTERM or SIGINT, and 1 after a fatal error. The first signal transfers leadership, lets calls
in flight finish and makes the state durable. A second signal exits immediately. SIGHUP reloads the certificates.

In this module, `front` is the name of the RPC implementation, such as "native" or "grpcio".
"""

import asyncio
import contextlib
import faulthandler
import os
import signal
import sys
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, TypeAlias

import structlog

from kvstore.common import descriptors, hangups
from kvstore.common.event_loop import loop_factory
from kvstore.common.failpoints import FailpointError, arm_all
from kvstore.common.memory_budget import ResponseBudget
from kvstore.gateway.ports import HttpPorts
from kvstore.member import logs, memory, mounts, umask
from kvstore.member.exits import FAILED, NeedsRepair, die
from kvstore.member.exits import explain as explain  # noqa: PLC0414 -- programs import it from here
from kvstore.member.self_signed import make_certificates
from kvstore.member.tls import (
    channel_tls,
    peer_port_tls,
    reload_certificates,
    server_tls,
    tls_problem,
)
from kvstore.mvcc.engine import Engine
from kvstore.mvcc.engine.cache_size import default_cache_bytes
from kvstore.mvcc.store import StoreCorrupt, StoreError, StoreOptions
from kvstore.rpc import ServerOptions, choose_front, default_front, make_peer_channel, make_peer_server, make_server
from kvstore.rpc.address import host_port
from kvstore.rpc.server.interface import RpcServer
from kvstore.rpc.server.sockets import can_listen
from kvstore.server.audit.record import audit_stream, report_gap
from kvstore.server.auth import jwt_tokens
from kvstore.server.background import is_set_within
from kvstore.server.data.directory import BootstrapError, Identity, OpenMember, open_member
from kvstore.server.data.repair import mark
from kvstore.server.lag import LoopLag, wants_lag
from kvstore.server.recovery.bootstrap import check_backups
from kvstore.server.server import KvServer
from kvstore.services import register
from kvstore.settings.config import ServerConfig
from kvstore.state.cluster.members import Member
from kvstore.version import is_compiled
from raft.core.ports import Tracer
from raft.errors import Stopped
from raft.transport.grpc import GrpcTransport, PeerIdentity

if TYPE_CHECKING:
    from kvstore.member.tracing import Tracing
    from kvstore.server.admin import AdminSocket

log = structlog.get_logger("kvstore")

STOP_GRACE_SECONDS: Final = 2.0  # how long a stop waits for calls in flight; watches are closed at once
NEW_MEMBER_SECONDS: Final = 3.0  # maximum wait for a new member to catch up before its client port opens
STREAMS_MAX: Final = 2**31 - 1  # HTTP/2's maximum; etcd's default is higher and means "no limit"

Die: TypeAlias = Callable[[BaseException], NoReturn]  # stops the member at once after a fatal error


def run(config: ServerConfig) -> int:
    """Serve until the process is told to stop. Returns the exit code."""
    if sys.stderr is not None:
        faulthandler.enable()  # without this, a crash in native code would leave nothing in the log
    memory.limit_arenas()
    umask.make_private()
    descriptors.raise_limit()
    descriptors.set_store_files(config.store_open_files)
    logs.set_up(config.log_level, config.log_format)

    for note in (*config.notes, *mounts.temporary_folder_warnings(config)):
        log.warning(note)
    try:
        arm_all(config.failpoints)
    except FailpointError as error:
        log.error(f"--failpoints: {error}")
        return FAILED
    if config.failpoints:
        log.warning("failpoints are armed; this member will fail on purpose", failpoints=config.failpoints)
    problem = _auth_problem(config)
    if problem:
        log.error(problem)
        return FAILED
    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            runner.run(_serve(config))
            return 0
    except BootstrapError as error:
        log.error(explain(error))
    except OSError as error:
        log.error(error.strerror or str(error))
    except Exception:  # logged here, because no caller would log it
        log.exception("member is exiting because of an internal error")
    return FAILED


async def _serve(config: ServerConfig) -> None:
    await serve(config, _on_signals(config), memory.settle, die)


async def serve(config: ServerConfig, stopping: asyncio.Event, ready: Callable[[], None], die: Die) -> None:
    """Run a member until `stopping` is set.

    `ready` is called when the member first serves clients. `die` is called after a fatal error, and must prevent any
    further response.
    """
    async with audit_stream(config):
        if config.force_new_cluster:
            from kvstore.server.recovery.force import force_new_cluster

            await force_new_cluster(config)
        while await _run(config, stopping, ready, die):
            ready = _ready_again


def _ready_again() -> None:
    """The `ready` callback after a restart for repair. It does nothing, because readiness is reported only once."""


async def _run(config: ServerConfig, stopping: asyncio.Event, ready: Callable[[], None], die: Die) -> bool:
    """Run the member until it stops. Return whether it must start again to replace its corrupt state."""
    lag = LoopLag() if wants_lag() or config.admin_socket is not None else None
    front = await _check_front(config)

    # The members from which a corrupt store can be repaired. The store's error handler shares this list, which stays
    # empty until the store is open.
    members: list[Member] = []
    store_options = _store_options(config, members, die)
    peer_factories: dict[str, Any] = {
        "channel_factory": partial(make_peer_channel, front=front, tls=channel_tls(config.peer_tls)),
        "server_factory": partial(make_peer_server, front=front, tls=peer_port_tls(config)),
    }
    opening = open_member(config, store_options=store_options, before_bootstrap=check_backups, **peer_factories)
    member = await _unless_stopped(opening, stopping)
    if member is None:
        return False
    report_gap(config.data_dir)
    members += member.cluster.members()

    identity = member.identity
    build = "compiled" if is_compiled() else "plain"
    log.info("starting", **_log_fields(identity), applied=member.store.applied_index, rpc=front, build=build)
    peer_identity = PeerIdentity(identity.cluster_id, identity.member_id, identity.instance)
    transport = GrpcTransport(peer_identity, list(config.listen_peer_urls), **peer_factories)
    server = KvServer(config, member, transport, tracer=_raft_tracer(config))
    _track_members(server, members)
    rpc, http = _make_ports(config, server, front)
    tracing = _open_tracing(config, server, rpc)
    services = register(rpc, server)
    services.start()
    admin = await _open_admin(config, server, lag)

    starting = asyncio.create_task(_start(config, server, rpc, http, ready))
    await _until_stopped(server, starting, stopping, die)
    starting.cancel()

    log.info("stopping")
    await server.hand_over()
    await asyncio.gather(rpc.stop(STOP_GRACE_SECONDS), http.stop(STOP_GRACE_SECONDS))
    await services.stop()
    try:
        await server.stop()
    except (OSError, StoreError) as error:
        die(error)
    member.store.close()
    member.release()
    if tracing is not None:
        await asyncio.to_thread(tracing.close)
    if admin is not None:
        await admin.close()
    if lag is not None:
        lag.close()
    log.info("stopped")
    return server.corruption.damaged.is_set() and not stopping.is_set()


def _track_members(server: KvServer, members: list[Member]) -> None:
    """Keep `members` up to date, so that the store's threads can read the membership without accessing the server."""

    def update(_: object) -> None:
        members[:] = server.peers.table_and_pending()

    server.node.on_configuration.append(update)


def _store_options(config: ServerConfig, members: list[Member], die: Die) -> StoreOptions:
    def unreadable(error: StoreError) -> None:
        """Handle a failed read of the store. If the store is corrupt and has peers, mark it for repair first."""
        if not isinstance(error, StoreCorrupt):
            die(error)
        if not members and config.repair_from_peers:
            return  # the store is being opened, and `open_member` will repair it
        if len(members) > 1:
            # Ignore a failure to mark the directory for repair, so that the corruption is still reported.
            with contextlib.suppress(OSError):
                mark(config.data_dir, str(error), members, is_decided=config.repair_from_peers)
                if config.repair_from_peers:
                    die(NeedsRepair(str(error)))
        die(error)

    responses = ResponseBudget(config.max_response_memory_bytes)
    cache_bytes = config.store_cache_bytes or default_cache_bytes(config.quota_backend_bytes)
    return StoreOptions(engine=partial(Engine, on_unreadable=unreadable, cache_bytes=cache_bytes), responses=responses)


async def _unless_stopped(opening: Coroutine[Any, Any, OpenMember], stopping: asyncio.Event) -> OpenMember | None:
    """Return the opened member, or None if `stopping` is set first. A new member may wait long for its peers."""
    opened = asyncio.create_task(opening)
    stopped = asyncio.create_task(stopping.wait())
    await asyncio.wait([opened, stopped], return_when=asyncio.FIRST_COMPLETED)
    stopped.cancel()
    if opened.done():
        return opened.result()
    opened.cancel()
    await asyncio.wait([opened])
    return None


def _log_fields(identity: Identity) -> dict[str, Any]:
    return {
        "name": identity.name,
        "member": f"{identity.member_id:x}",
        "cluster": f"{identity.cluster_id:x}",
        "boot": identity.boot,
    }


async def _until_stopped(server: KvServer, starting: asyncio.Task[None], stopping: asyncio.Event, die: Die) -> None:
    """Wait until the member must stop or be repaired. Call `die` if it fails or cannot start."""
    failed = asyncio.create_task(server.wait_failed())
    stopped = asyncio.create_task(stopping.wait())
    corrupt = asyncio.create_task(server.corruption.damaged.wait())
    stop_conditions = [failed, stopped, corrupt]

    await asyncio.wait([*stop_conditions, starting], return_when=asyncio.FIRST_COMPLETED)
    if not any(reason.done() for reason in stop_conditions):
        error = starting.exception()
        if error is not None:
            die(error)
        await asyncio.wait(stop_conditions, return_when=asyncio.FIRST_COMPLETED)
    if failed.done():
        die(failed.result())
    for reason in stop_conditions:
        reason.cancel()


def _make_ports(config: ServerConfig, server: KvServer, front: str) -> tuple[RpcServer, HttpPorts]:
    """Create the ports for clients. They do not listen yet."""
    tls = server_tls(config.client_tls)
    options = ServerOptions(
        max_request_bytes=config.max_request_bytes,
        max_concurrent_streams=min(config.max_concurrent_streams, STREAMS_MAX),
        tls=tls,
        relays=config.relays,
        addresses=len(config.listen_client_urls),
        measure_calls=config.measure_calls,
        responses=server.store.responses,
        uploads=server.store.responses.for_uploads(),
    )
    rpc = make_server(options, front)
    http = HttpPorts(config, server, tls, rpc.local)
    rpc.http1 = http.shared
    server.on_results = rpc.flush
    return rpc, http


async def _start(
    config: ServerConfig, server: KvServer, rpc: RpcServer, http: HttpPorts, ready: Callable[[], None]
) -> None:
    """Start the member, open its ports, and log the line that scripts wait for."""
    metrics_urls = await http.start_metrics()
    await server.start()
    own_member = server.peers.own
    if own_member is None or not own_member.instance:
        # This member has never been ready, so its store may be far behind. Give it time to catch up before clients
        # connect. `published` is set once the member's name and URLs have gone through the log.
        await is_set_within(server.published, NEW_MEMBER_SECONDS)
    urls = await rpc.start(list(config.listen_client_urls))
    http_urls = await http.start_clients()
    umask.admit_clients([*urls, *http_urls, *metrics_urls])
    optional_urls = {"http_urls": http_urls, "metrics_urls": metrics_urls}
    log.info(
        "listening",
        client_urls=urls,
        peer_urls=server.transport.listening,
        **{name: addresses for name, addresses in optional_urls.items() if addresses},
    )
    await server.published.wait()
    ready()
    log.info("ready to serve client requests", client_urls=urls)


async def _check_front(config: ServerConfig) -> str:
    """Choose the RPC implementation, and check the addresses and certificates.

    This happens before the data directory is created, so that a wrong setting does not leave a directory behind.
    """
    if config.rpc:
        choose_front(config.rpc)
    front = default_front()
    if front == "grpcio" and config.relays:
        raise BootstrapError("--rpc=grpcio does not support relays; remove --relays, or use --rpc=native")
    if front == "grpcio" and not config.listen_client_http_urls:
        log.info(
            "--rpc=grpcio does not serve HTTP/1.1 (/health, /version, /metrics) on the client port; "
            "set --listen-client-http-urls to serve it on another port"
        )
    for urls in (
        config.listen_peer_urls,
        config.listen_client_urls,
        config.listen_client_http_urls,
        config.listen_metrics_urls,
    ):
        for url in urls:
            await can_listen(host_port(url))
    problem = tls_problem(config, front)
    if problem:
        raise BootstrapError(problem)
    make_certificates(config)
    return front


def _auth_problem(config: ServerConfig) -> str:
    """Return the reason why the files of --auth-token or --oidc-* cannot be used, or "" if they can."""
    for oidc in config.auth.issuers:
        for path in (oidc.ca_file, oidc.token_file):
            if path is not None and not os.access(path, os.R_OK):
                return f"--{oidc.flag_prefix}-issuer-url: {path} cannot be read"

    try:
        jwt_tokens(config.auth.jwt)
    except OSError as error:
        return f"--auth-token: {error.filename} cannot be read: {error.strerror}"
    except ValueError as error:
        return f"--auth-token: {error}"
    return ""


async def _open_admin(config: ServerConfig, server: KvServer, lag: LoopLag | None) -> "AdminSocket | None":
    if config.admin_socket is None or lag is None:
        return None
    from kvstore.server.admin import AdminSocket

    admin = AdminSocket(config.admin_socket, server, lag)
    await admin.start()
    return admin


def _open_tracing(config: ServerConfig, server: KvServer, rpc: RpcServer) -> "Tracing | None":
    if config.tracing is None:
        return None
    try:
        from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter

        from kvstore.member.tracing import Tracing
    except ModuleNotFoundError as error:
        log.warning(
            "tracing is disabled because a package is missing",
            package=error.name,
            what_to_do="install kvstore-raft[tracing]",
        )
        return None

    def last_index() -> int:
        try:
            return server.node.last_index
        except Stopped:  # the node has stopped, or has not started yet
            return 0

    exporter = OTLPSpanExporter(config.tracing.address, insecure=True)
    tracing = Tracing(config.tracing, exporter, last_index, lambda: server.store.applied_index)
    rpc.watched = tracing.watched
    return tracing


def _raft_tracer(config: ServerConfig) -> Tracer | None:
    """Return the tracer for --raft-trace. Its file is line-buffered, so that a crash of the process loses no line."""
    if config.raft_trace is None:
        return None
    from raft.trace import JsonlTracer

    return JsonlTracer(config.raft_trace.open("a", buffering=1).write, time.monotonic_ns)


def _on_signals(config: ServerConfig) -> asyncio.Event:
    """Install the signal handlers, and return an event that the first SIGTERM or SIGINT sets.

    A second signal makes the process exit immediately.
    """
    stopping = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, _signalled, stopping)
    loop.add_signal_handler(signal.SIGHUP, reload_certificates, config)
    hangups.release()
    return stopping


def _signalled(stopping: asyncio.Event) -> None:
    if stopping.is_set():
        logs.flush()
        os._exit(FAILED)
    stopping.set()
