"""Joins a cluster with --join and an empty data directory, by asking any member for admission (admission.py).

Until the process is a member, its peer port serves one RPC: Members, which returns the ticket of its join request. This
lets the leader verify the advertised address. The process never bootstraps a cluster: if no member responds, it exits
and can be started again.
"""

import asyncio
import secrets
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final
from urllib.parse import urlsplit

import structlog
from google.protobuf.message import DecodeError

from kvstore.common import levels
from kvstore.common.urls import ANY_HOSTS, is_secure
from kvstore.errors import Code, KvError
from kvstore.pb.peer_pb2 import Founder, JoinRequest, JoinResponse, MemberView
from kvstore.rpc import peer_calls
from kvstore.settings.config import ServerConfig
from kvstore.store.joining.static_join import Joining, JoinRefused, other_peer_urls
from kvstore.store.membership.leader_calls import JOIN, MEMBERS, SERVICE, ChannelFactory, ask_members, ask_peer
from kvstore.store.membership.member_lists import ReportedMembers
from raft.transport.grpc import SERVER_OPTIONS, address_of

log = structlog.get_logger(__name__)

RESPONSE_SECONDS: Final = 15.0  # timeout of Join; covers the leader's call back and its log write
POLL_SECONDS: Final = 1.0  # the timeout for probing a URL, and the pause between two attempts to join
WAIT_SECONDS: Final = 30.0  # how long transient errors are retried, such as those during an election
TRANSIENT_CODES: Final = frozenset((Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED))

ServerFactory = Callable[[list[tuple[str, Any]]], Any]  # creates the server for the peer port


async def join(config: ServerConfig, channel_factory: ChannelFactory, server_factory: ServerFactory) -> Joining:
    """Join the cluster of the members that --join names. Raises JoinRefused."""
    own_urls = config.initial_advertise_peer_urls or await reachable_at(config)
    other_urls = [url for url in config.join if url not in own_urls]
    if not other_urls:
        raise JoinRefused(
            f"--join={','.join(config.join)} is this member's own address; give the address of another member"
        )

    ticket = secrets.token_hex(16)  # identifies this process when the leader calls back
    request = JoinRequest(
        name=config.name, peer_urls=own_urls, ticket=ticket, token=config.join_token
    ).SerializeToString()
    async with serve_identity(config, server_factory, ticket):
        response = await _request_admission(other_urls, request, channel_factory)
    return Joining.of(response.view, response.member_id)


async def check_cluster(config: ServerConfig, cluster_id: int, channel_factory: ChannelFactory) -> None:
    """Refuse a restart if the peers in the settings belong to a different cluster than the data directory does.

    If no peer responds, the restart is allowed. Raises JoinRefused.
    """
    flag = "--join" if config.join else "--initial-cluster"
    urls = config.join or tuple(other_peer_urls(config))
    views = await look(urls, channel_factory)
    clusters = [view.cluster_id for view in views.values() if view.cluster_id]  # a peer without data reports 0
    if clusters and cluster_id not in clusters:
        raise JoinRefused(
            f"data directory {config.data_dir} belongs to cluster {cluster_id:x}, but {flag}={','.join(urls)} "
            f"leads to cluster {clusters[0]:x}; correct --data-dir or remove {flag}. Keep this directory: a member "
            "that joins the other cluster does not bring its data along"
        )


async def reachable_at(config: ServerConfig) -> tuple[str, ...]:
    """Return the default peer URLs: the listen URLs, with a wildcard host replaced by this host's outgoing address."""
    urls = []
    for url in config.listen_peer_urls:
        parts = urlsplit(url)
        host = parts.hostname or ""
        if host in ANY_HOSTS:
            host = await asyncio.to_thread(_own_address, config.join[0])
        if ":" in host:  # an IPv6 address
            host = f"[{host}]"
        urls.append(f"{parts.scheme}://{host}:{parts.port}")
    return tuple(sorted(urls))


def _own_address(url: str) -> str:
    """Return the local address from which this host reaches the URL's host. Raises JoinRefused.

    The address comes from connecting a UDP socket, which sends nothing.
    """
    parts = urlsplit(url)
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(parts.hostname, parts.port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.connect(address)
            return str(probe.getsockname()[0])
    except OSError as error:
        raise JoinRefused(f"--join={url}: {error.strerror or error}") from None


@asynccontextmanager
async def serve_identity(
    config: ServerConfig,
    server_factory: ServerFactory,
    ticket: str,
    founder: Founder | None = None,
    *,
    sees_no_backups: bool = False,
) -> AsyncIterator[None]:
    """Serve the Members RPC on the peer port, so that others can verify that this process is at its address."""

    async def answer(method: str, request: bytes, metadata: peer_calls.Metadata) -> bytes:
        view = MemberView(ticket=ticket, founder=founder, feature_level=levels.NEWEST, sees_no_backups=sees_no_backups)
        return view.SerializeToString()

    server = server_factory(SERVER_OPTIONS)
    peer_calls.serve(server, SERVICE, (MEMBERS,), answer)
    try:
        for url in config.listen_peer_urls:
            try:
                # Despite the method's name, the port uses TLS if the factory has certificates.
                server.add_insecure_port(address_of(url))
            except RuntimeError as error:
                raise JoinRefused(f"cannot listen on {url}: {error}") from None
        await server.start()
        yield
    finally:
        await server.stop(None)  # without a grace period


async def _request_admission(urls: list[str], request: bytes, channel_factory: ChannelFactory) -> JoinResponse:
    """Send Join to each URL in turn, until a member admits this one or a retry is pointless."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + WAIT_SECONDS
    while True:
        reasons = []
        is_transient = False
        for url in urls:
            try:
                return _decode_response(await ask_peer(url, JOIN, request, RESPONSE_SECONDS, channel_factory))
            except KvError as error:
                if error.code in TRANSIENT_CODES:
                    is_transient = True
                reasons.append(f"{url}: {await _explain_failure(url, error, channel_factory)}")

        reason = "; ".join(reasons)
        if not is_transient or loop.time() >= deadline:
            raise JoinRefused(f"cannot join: {reason}")
        log.info("cannot join yet", reason=reason)
        await asyncio.sleep(POLL_SECONDS)


def _decode_response(answer: bytes) -> JoinResponse:
    """Decode and validate the response to Join. Raises KvError."""
    try:
        response = JoinResponse.FromString(answer)
        ReportedMembers(response.view)  # raises ValueError if the member list is invalid
    except (DecodeError, ValueError) as error:
        raise KvError(Code.INTERNAL, f"invalid response: {error}") from None
    return response


async def _explain_failure(url: str, error: KvError, channel_factory: ChannelFactory) -> str:
    """Explain to the operator why the member at `url` did not admit this one."""
    if error.code is Code.UNIMPLEMENTED:
        if await look((url,), channel_factory):  # it serves Members, but not Join
            return "that process is itself waiting to join a cluster"
        return (
            "this is a client address or belongs to another program; use one from the PEER ADDRS column of "
            "`kvctl member list -w table`"
        )
    if error.code is Code.UNAVAILABLE and not await look((url,), channel_factory):
        if is_secure(url):
            return (
                f"no member is reachable there, or one side rejects the other's certificate ({error.__cause__}); "
                "both need the same cluster key or CA"
            )
        return "no member is reachable there, or it uses TLS, which needs --cluster-key or --peer-cert-file here too"
    return error.message.removeprefix("kvstore: ")


async def look(urls: tuple[str, ...], channel_factory: ChannelFactory) -> dict[str, MemberView]:
    """Return the member view of each URL that responds."""

    async def view_at(url: str) -> MemberView | None:
        try:
            return MemberView.FromString(await ask_members(url, POLL_SECONDS, channel_factory))
        except KvError, DecodeError:
            return None

    views = await asyncio.gather(*[view_at(url) for url in urls])
    return {url: view for url, view in zip(urls, views, strict=True) if view is not None}
