"""The gRPC transport. Each pair of nodes has one long-lived stream in each direction (raft.v1.Peer/Stream).

    sender                                   receiver
      | -- call; metadata: who, to whom -->    |   checks: format, cluster, "is it me?", check_peer
      | <-------------- Hello or a refusal --- |
      |   checks the Hello likewise            |
      | -- frame, frame, frame ... -->         |   some messages each (raft/packed.py), in order

Both sides verify the other's identity before the first frame (identity.py). A refused node gets the reason through
`on_refused` and may give up; until then it keeps retrying.

Each peer has its own task, channel and queue, so an unreachable peer delays no other. Messages are dropped while there
is no stream or the queue is full; Raft resends them if they still matter. All messages that are queued when a write
begins are sent as one frame. Each connection attempt uses a new channel, because an old one would keep backing off even
after a partition has healed.

If a peer has several URLs, its link moves on to the next one at each failure, silence included. All other traffic goes
where the link goes (`url_of`), since only the link tests its URL all the time.
"""

import asyncio
import errno
import logging
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from contextlib import nullcontext
from functools import partial
from itertools import cycle
from typing import Any, Final, TypeAlias
from urllib.parse import urlsplit

import grpc
import grpc.aio

from raft.codec import FRAME_BYTES_MAX, MESSAGES_MAX, encode_batch, encode_hello, reads_packed, size_of
from raft.errors import ConfigError, MalformedMessage, PeerRefused
from raft.failpoints import fail_async, is_armed
from raft.messages import Message
from raft.packed import pack, unpack
from raft.runtime import Runtime
from raft.snapshot import SnapshotFailed, SnapshotHeader, SnapshotReader, SnapshotReceiver
from raft.transport import grpc_snapshots
from raft.transport.base import Pace, Receive, Transport, by_peer
from raft.transport.clones import PROCESS_KEY, CloneDetector
from raft.transport.identity import METADATA_KEYS, CheckPeer, PeerIdentity, check_hello, identify, metadata_of
from raft.types import NodeId

__all__ = ["METADATA_KEYS", "CheckPeer", "GrpcTransport", "PeerIdentity", "address_of"]

logger = logging.getLogger("raft.transport")

SERVICE: Final = "raft.v1.Peer"
METHOD: Final = "/raft.v1.Peer/Stream"
QUEUE_BYTES_MAX: Final = 64 * 1024 * 1024  # per peer: twice as much as the core keeps in flight
FRAME_BYTES_WANTED: Final = 4 * 1024 * 1024  # larger frames are split, so that a heartbeat does not wait for long
HELLO_SECONDS: Final = 2.0  # the timeout from the connection attempt to the Hello
# The wait before the first retry; it is short because a restarted process is soon back
BACKOFF_SECONDS_MIN: Final = 0.05
BACKOFF_SECONDS_MAX: Final = 1.0  # bounds the time to reconnect after a partition
BACKOFF_GRAIN: Final = 1024  # the number of distinct values of the backoff's jitter
OUTAGE_SECONDS: Final = 60.0  # a peer that is away for less is starting or restarting, which needs no warning
OUTAGE_ADVICE: Final = "Start the peer or repair the connection; if it is gone for good, remove it from the cluster"
SCHEMES: Final = ("http", "https")
UNIX: Final = "unix://"  # the rest of such a URL is the path of a Unix socket

Arguments: TypeAlias = list[tuple[str, Any]]  # gRPC options as (name, value)

CHANNEL_OPTIONS: Final[Arguments] = [
    ("grpc.use_local_subchannel_pool", 1),  # otherwise channels to one target share a connection
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1_000),  # the time for one attempt to connect, which is 20 s by default
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.keepalive_time_ms", 2_000),  # with the timeout below, an unreachable peer is detected in 4 s
    ("grpc.keepalive_timeout_ms", 2_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.max_send_message_length", FRAME_BYTES_MAX),
    ("grpc.max_receive_message_length", FRAME_BYTES_MAX),
    ("grpc.enable_http_proxy", 0),
]
# grpcio waits a minute for the response to a ping, whatever the keepalive timeout. That suits a congested network, but
# not a link that has another URL to try.
FAILOVER_OPTIONS: Final[Arguments] = [*CHANNEL_OPTIONS, ("grpc.http2.ping_timeout_ms", 2_000)]
SERVER_OPTIONS: Final[Arguments] = [
    ("grpc.so_reuseport", 0),  # otherwise two processes could listen on the port without noticing
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", 2_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.max_send_message_length", FRAME_BYTES_MAX),
    ("grpc.max_receive_message_length", FRAME_BYTES_MAX),
]


# A ServerFactory returns an object like an unstarted grpc.aio.Server, and a ChannelFactory one like a channel to a
# peer's URL. They supply the certificates for https:// URLs. A server knows which of its addresses use TLS.
ServerFactory: TypeAlias = Callable[[Arguments], Any]
ChannelFactory: TypeAlias = Callable[[str, Arguments], Any]
Traffic: TypeAlias = Callable[[NodeId, list[Message], int], None]  # the peer, the messages of a frame, and its size


def default_server(arguments: Arguments) -> grpc.aio.Server:
    return grpc.aio.server(options=arguments)


def default_channel(url: str, arguments: Arguments) -> grpc.aio.Channel:
    if url.startswith("https://"):
        return grpc.aio.secure_channel(address_of(url), grpc.ssl_channel_credentials(), options=arguments)
    return grpc.aio.insecure_channel(address_of(url), options=arguments)


def address_of(url: str) -> str:
    """Convert "http[s]://host:port" to "host:port", and "unix://PATH" to "unix:PATH". Raises ConfigError."""
    if url.startswith(UNIX) and url != UNIX:
        return "unix:" + url.removeprefix(UNIX)
    parts = urlsplit(url)
    try:
        port = parts.port
    except ValueError as error:
        raise ConfigError(f"{url}: {error}") from error
    if parts.scheme not in SCHEMES or not parts.hostname or port is None or parts.path not in {"", "/"}:
        raise ConfigError(f"{url}: a peer URL must be http://host:port, https://host:port or unix://PATH")
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return f"{host}:{port}"


def _check_schemes(listen_urls: list[str], server_factory: ServerFactory) -> None:
    """Check that the server can give each URL the TLS that its scheme promises. Raises ConfigError."""
    if any(url.startswith("https://") for url in listen_urls) and server_factory is default_server:
        raise ConfigError("https:// needs a server_factory with a certificate")


class GrpcTransport(Transport):
    quiet_seconds = 0.0  # suppress a new link's errors for this long, since its peer may still be starting

    def __init__(
        self,
        identity: PeerIdentity,
        listen_urls: list[str],
        *,
        server_factory: ServerFactory = default_server,
        channel_factory: ChannelFactory = default_channel,
        check_peer: CheckPeer = lambda peer: None,
        on_refused: Callable[[PeerRefused], None] = lambda refused: None,
        runtime: Runtime | None = None,
        queue_bytes_max: int = QUEUE_BYTES_MAX,
        services: list[Callable[[Any], None]] | None = None,
    ) -> None:
        """Create a transport. The factories choose the gRPC implementation.

        `services` are called with the server before it starts, to register more services on the same port. `check_peer`
        is called for each incoming and outgoing connection whose cluster and node IDs match. `on_refused` is called on
        the loop, once for each new reason.

        Raises ConfigError if `listen_urls` contain https:// without a `server_factory`.
        """
        _check_schemes(listen_urls, server_factory)
        self.identity = identity
        self.listening: list[str] = []  # after `start`: the URLs with their actual ports
        self.channel_factory = channel_factory
        self.check_peer = check_peer
        self.on_sent: Traffic | None = None  # called for each frame
        self.on_received: Traffic | None = None
        self.on_snapshot: grpc_snapshots.Watch = lambda way, peer: nullcontext()
        self.on_refused = on_refused
        self.runtime = Runtime() if runtime is None else runtime
        self.queue_bytes_max = queue_bytes_max
        self.services = list(services or [])
        self.clones = CloneDetector()
        self._listen_urls = listen_urls
        self._server_factory = server_factory
        self._server: Any = None
        self._receive: Receive | None = None
        self._receive_snapshot: SnapshotReceiver | None = None
        self._peers: dict[NodeId, list[str]] = {}
        self._links: dict[NodeId, _Link] = {}
        self._inbound: dict[NodeId, object] = {}  # the newest stream from each peer; older ones are ignored
        self._connected: frozenset[NodeId] = frozenset()
        self.unsent: Counter[NodeId] = Counter()  # messages dropped because there was no stream or the queue was full

    async def start(self, receive: Receive, receive_snapshot: SnapshotReceiver | None = None) -> None:
        """Begin to listen and to connect. Raises OSError if an address is not available."""
        self._receive = receive
        self._receive_snapshot = receive_snapshot
        server = self._server_factory(SERVER_OPTIONS)
        handlers = {
            "Stream": grpc.stream_stream_rpc_method_handler(self._serve, None, None),
            "Snapshot": grpc.stream_stream_rpc_method_handler(self._serve_snapshot, None, None),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
        for register in self.services:
            register(server)
        for url in self._listen_urls:
            address = address_of(url)
            try:
                port = server.add_insecure_port(address)
            except RuntimeError as error:
                raise OSError(errno.EADDRINUSE, f"cannot listen on {address}: {error}") from error
            if not port:
                raise OSError(errno.EADDRINUSE, f"cannot listen on {address}")
            bound = f"{url.partition('://')[0]}://{address.rpartition(':')[0]}:{port}"
            self.listening.append(url if url.startswith(UNIX) else bound)
        self._server = server  # set before the start, so that `stop` closes the port even if the start is cancelled
        await server.start()
        self._connect()

    def send(self, messages: list[Message]) -> bool | None:
        is_done = True
        for to, frame in by_peer(messages).items():
            link = self._links.get(to)
            if link is not None and not link.send(frame):
                is_done = False
        return is_done

    async def send_snapshot(self, to: NodeId, header: SnapshotHeader, reader: SnapshotReader) -> None:
        link = self._links.get(to)
        if link is None:
            raise SnapshotFailed(f"{to:x} is not a peer")
        channel = self.channel_factory(link.url, CHANNEL_OPTIONS)
        try:
            sender = grpc_snapshots.Sender(self.identity, self.check_peer, self.runtime, header, reader)
            with self.on_snapshot("send", to):
                await sender.send(channel, to, Pace(self.snapshot_bytes_per_second))
        finally:
            await channel.close()

    def set_peers(self, peers: dict[NodeId, list[str]]) -> None:
        """Set the URLs of the other members. Raises ConfigError for a malformed URL."""
        for urls in peers.values():
            for url in urls:
                address_of(url)
        self._peers = {
            node_id: list(urls) for node_id, urls in peers.items() if node_id != self.identity.node_id and urls
        }
        if self._server is not None:
            self._connect()

    def connected(self) -> frozenset[NodeId]:
        return self._connected

    def url_of(self, peer: NodeId) -> str | None:
        """Return the URL at which to reach a peer now, or None if there is no link to that peer."""
        link = self._links.get(peer)
        return None if link is None else link.url

    async def stop(self) -> None:
        self._receive = None
        links = list(self._links.values())
        self._links = {}
        for link in links:
            link.close()
        await asyncio.gather(*[link.task for link in links], return_exceptions=True)
        server = self._server
        self._server = None
        if server is not None:
            await server.stop(None)
        self.runtime.close()

    def _connect(self) -> None:
        """Keep one link for each peer, and replace it when the peer's URLs change."""
        for node_id, link in list(self._links.items()):
            if self._peers.get(node_id) != link.urls:
                link.close()
                del self._links[node_id]
        # Forget the streams of former peers. Such a peer must then open a new stream, and is told why it is refused.
        self._inbound = {node_id: stream for node_id, stream in self._inbound.items() if node_id in self._peers}
        for node_id, urls in self._peers.items():
            if node_id not in self._links:
                self._links[node_id] = _Link(self, node_id, urls)
                self.unsent.setdefault(node_id, 0)
        self.note_connected()

    def note_connected(self) -> None:
        """Update the set of connected peers after a link has gone up or down."""
        self._connected = frozenset([node_id for node_id, link in self._links.items() if link.up])

    # Calls from peers

    async def _serve(self, frames: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        """Serve one stream of a peer. This is a generator: what it yields is sent."""
        peer = await self._identify(context)
        process = dict(context.invocation_metadata() or ()).get(PROCESS_KEY, "")
        self.clones.stream_opened(peer.node_id, str(process), context.peer())
        own = self.identity
        yield encode_hello(own.cluster_id, own.node_id, own.instance, reads_packed=True)
        stream = object()
        self._inbound[peer.node_id] = stream
        link = self._links.get(peer.node_id)
        if link is not None:
            link.retry()  # the peer can reach us, so we can probably reach the peer
        if hasattr(context, "offer_to"):
            context.offer_to(partial(self._take_at_once, peer.node_id, stream))
        try:
            async for frame in frames:
                await fail_async("peerAfterRead")
                if not self._take(peer.node_id, stream, frame):
                    return
        except MalformedMessage as error:
            logger.error("%x closed the stream from %x: %s", own.node_id, peer.node_id, error)
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        finally:
            if self._inbound.get(peer.node_id) is stream:
                del self._inbound[peer.node_id]

    def _take(self, peer: NodeId, stream: object, frame: bytes) -> bool:
        """Deliver a frame. Return False if the stream is obsolete. Raises MalformedMessage."""
        receive = self._receive
        if receive is None or self._inbound.get(peer) is not stream:
            return False
        messages = unpack(frame, self.identity.node_id, peer)
        if self.on_received is not None:
            self.on_received(peer, messages, len(frame))
        receive(messages)
        return True

    def _take_at_once(self, peer: NodeId, stream: object, frame: bytes) -> bool:
        """Fast path: deliver a frame without waking the stream's task. Return False if that task must handle it."""
        try:
            return not is_armed("peerAfterRead") and self._take(peer, stream, frame)
        except MalformedMessage:
            return False

    async def _serve_snapshot(self, chunks: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        peer = await self._identify(context)
        receiver = self._receive_snapshot
        if receiver is None:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "this node does not accept snapshots")
            return
        async for answer in grpc_snapshots.serve(self.identity, peer, receiver, self.on_snapshot, chunks, context):
            yield answer

    async def _identify(self, context: Any) -> PeerIdentity:
        """Return the caller's identity, or abort the call if the caller is refused."""
        peer, reason = identify(dict(context.invocation_metadata() or ()), self.identity, self.check_peer)
        if peer is None:
            logger.warning("%x refused a peer at %s: %s", self.identity.node_id, context.peer(), reason)
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, reason)
            raise PeerRefused(reason)
        return peer


class _Link:
    """The connection to one peer: a task that connects, sends queued messages, and reconnects after a failure."""

    def __init__(self, transport: GrpcTransport, node_id: NodeId, urls: list[str]) -> None:
        self.urls = urls
        self.url = urls[0]  # the URL in use
        self.up = False  # the peer has accepted the stream
        self._transport = transport
        self._node_id = node_id
        self._queue: deque[Message] = deque()
        self._queue_bytes = 0
        self._wakeup = asyncio.Event()  # something is queued, or the stream has ended
        self._retry = asyncio.Event()  # set to skip the backoff and reconnect now
        self._troubles: dict[str, str] = {}  # the last failure of each URL, so that it is not logged again
        self._trouble_since = 0  # when the attempts began to fail
        self._has_warned_of_outage = False
        self._call: Any = None  # the open stream, or None if this gRPC implementation has no `write_nowait`
        self._encode: Callable[[list[Message]], bytes] = encode_batch
        self._closed = False
        self._lost_url: str | None = None  # the URL of the closed stream, until the peer is back or has exited
        self.task = asyncio.get_running_loop().create_task(self._run())

    def send(self, messages: list[Message]) -> bool:
        """Write the messages, or queue them for the link's task. Return whether nothing is left to do."""
        transport = self._transport
        if not self.up:
            transport.unsent[self._node_id] += len(messages)
            return True
        call = self._call
        if call is not None and not self._queue and call.is_writable and not is_armed("peerBeforeWrite"):
            frame = self._encode(messages)
            if len(frame) <= min(FRAME_BYTES_WANTED, transport.queue_bytes_max) and len(messages) <= MESSAGES_MAX:
                has_left = bool(call.write_nowait(frame))
                if transport.on_sent is not None:
                    transport.on_sent(self._node_id, messages, len(frame))
                return has_left
        self._enqueue(messages)
        return False

    def _enqueue(self, messages: list[Message]) -> None:
        for message in messages:
            size = size_of(message)
            if self._queue_bytes + size <= self._transport.queue_bytes_max and size < FRAME_BYTES_MAX:
                self._queue.append(message)
                self._queue_bytes += size
            else:
                self._transport.unsent[self._node_id] += 1
        if self._queue:
            self._wakeup.set()

    def retry(self) -> None:
        self._retry.set()

    def close(self) -> None:
        self.up = False
        self._closed = True
        self.task.cancel()

    async def _run(self) -> None:
        runtime = self._transport.runtime
        failures = 0
        quiet_until = runtime.clock() + self._transport.quiet_seconds * 1e9
        for url in cycle(self.urls):
            self.url = url
            began = runtime.clock()
            refused = False
            try:
                await self._converse(url)
                trouble = "the peer closed the stream"
            except grpc.aio.AioRpcError as error:
                refused = error.code() is grpc.StatusCode.FAILED_PRECONDITION
                trouble = f"{error.code().name}: {error.details()}"
            except TimeoutError:
                trouble = "no response"
            except (MalformedMessage, OSError, asyncio.InvalidStateError) as error:
                trouble = str(error)
            if self._closed:
                return  # gRPC may turn the cancellation into an error of the call
            if runtime.clock() >= quiet_until:
                self._report(url, trouble, refused)
            await self._probe_process()
            if runtime.clock() - began > BACKOFF_SECONDS_MAX * 1e9:
                failures = 0  # the stream was up for a while
            backoff = min(BACKOFF_SECONDS_MIN * 2**failures, BACKOFF_SECONDS_MAX)
            jitter = (BACKOFF_GRAIN + runtime.rng.below(BACKOFF_GRAIN)) / (2 * BACKOFF_GRAIN)
            failures = min(failures + 1, 30)
            self._retry.clear()
            try:
                async with asyncio.timeout(backoff * jitter):
                    await self._retry.wait()
            except TimeoutError:
                continue

    async def _probe_process(self) -> None:
        """After a stream has closed, check whether the peer has exited, in which case its host refuses connections.

        This uses a plain socket, because gRPC does not distinguish a refusal from a timeout. The check is repeated
        after each failed attempt, since the port of an exiting process may close later than its streams. Only the
        URL that has worked is probed, because a stale one refuses connections while the peer runs.
        """
        on_unreachable = self._transport.on_unreachable
        url = self._lost_url
        if url is None or on_unreachable is None:
            return
        try:
            async with asyncio.timeout(BACKOFF_SECONDS_MIN):
                if url.startswith(UNIX):
                    _, writer = await asyncio.open_unix_connection(url.removeprefix(UNIX))
                else:
                    host, _, port = address_of(url).rpartition(":")
                    _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
            writer.close()
        except ConnectionRefusedError, FileNotFoundError:
            self._lost_url = None
            on_unreachable(self._node_id)
        except OSError:
            return  # a timeout, for example

    async def _converse(self, url: str) -> None:
        """Connect, and send until the stream closes. Raises the error that closed it."""
        own = self._transport.identity
        metadata = [*metadata_of(own, self._node_id), (PROCESS_KEY, self._transport.clones.own_process)]
        options = FAILOVER_OPTIONS if len(self.urls) > 1 else CHANNEL_OPTIONS
        channel = self._transport.channel_factory(url, options)
        ended: asyncio.Task[object] | None = None
        try:
            call = channel.stream_stream(METHOD, None, None)(metadata=metadata)
            async with asyncio.timeout(HELLO_SECONDS):
                hello = await call.read()
            check_hello(hello, own, self._node_id, self._transport.check_peer)
            self._encode = pack if reads_packed(hello) else encode_batch
            ended = asyncio.get_running_loop().create_task(call.read())
            ended.add_done_callback(self._on_ended)
            self._call = call if hasattr(call, "write_nowait") else None
            self._set_up(True)
            await self._write_frames(call, ended)
            async with asyncio.timeout(HELLO_SECONDS):
                await ended
        finally:
            self._call = None
            self._set_up(False)
            if ended is not None:
                ended.cancel()
            await channel.close()

    async def _write_frames(self, call: Any, ended: asyncio.Task[object]) -> None:
        """Write until the stream closes. A failed write does not say why; the caller learns that from `ended`."""
        while not ended.done():
            if not self._queue:
                self._wakeup.clear()
                await self._wakeup.wait()
                continue
            frame = self._next_frame()
            await fail_async("peerBeforeWrite")
            try:
                await call.write(frame)
            except grpc.aio.AioRpcError, asyncio.InvalidStateError:
                return

    def _on_ended(self, ended: asyncio.Task[object]) -> None:
        if not ended.cancelled():
            ended.exception()  # mark the exception as retrieved; _converse raises it
        self._wakeup.set()

    def _next_frame(self) -> bytes:
        messages = self._take_frame()
        frame = self._encode(messages)
        if self._transport.on_sent is not None:
            self._transport.on_sent(self._node_id, messages, len(frame))
        return frame

    def _take_frame(self) -> list[Message]:
        """The messages of the next frame: at least one, and if possible no more than FRAME_BYTES_WANTED."""
        frame: list[Message] = []
        size = 0
        while self._queue:
            next_size = size_of(self._queue[0])
            if frame and size + next_size > FRAME_BYTES_WANTED:
                break
            size += next_size
            frame.append(self._queue.popleft())
        self._queue_bytes -= size
        return frame

    def _set_up(self, up: bool) -> None:
        if up != self.up:
            self.up = up
            self._lost_url = None if up else self.url
            self._transport.note_connected()
            if up:
                logger.info("%x has a stream to %x", self._transport.identity.node_id, self._node_id)
                self._troubles.clear()
                self._has_warned_of_outage = False
        if not up:
            self._transport.unsent[self._node_id] += len(self._queue)
            self._queue.clear()
            self._queue_bytes = 0

    def _report(self, url: str, trouble: str, refused: bool) -> None:
        """Log a failure, unless it repeats the last one at its URL. Warn of a refusal, and once of each outage."""
        now = self._transport.runtime.clock()
        if not self._troubles:
            self._trouble_since = now
        is_outage = now - self._trouble_since >= OUTAGE_SECONDS * 1e9
        is_new = trouble != self._troubles.get(url)
        self._troubles[url] = trouble

        text = f"{self._transport.identity.node_id:x} has no stream to {self._node_id:x} at {url}: {trouble}"
        if refused:
            if is_new:
                logger.warning(text)
                self._transport.on_refused(PeerRefused(f"{self._node_id:x} at {url} refused this node: {trouble}"))
        elif is_outage and not self._has_warned_of_outage:
            self._has_warned_of_outage = True
            logger.warning("%s. This has lasted for %.0f s. %s", text, OUTAGE_SECONDS, OUTAGE_ADVICE)
        elif is_new:
            # A peer that restarts is ordinary, but a bad certificate needs an operator. gRPC has no code for it.
            is_bad_certificate = "certificate" in trouble.lower()
            logger.log(logging.WARNING if is_bad_certificate else logging.INFO, text)
