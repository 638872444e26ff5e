"""The gRPC network of raft/member: the transport, a unary call on the same port, and mutual TLS for both."""

import asyncio
import logging
import socket
import weakref
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from os import PathLike
from pathlib import Path
from ssl import CERT_REQUIRED, PROTOCOL_TLS_CLIENT, PROTOCOL_TLS_SERVER, MemoryBIO, SSLContext, SSLWantReadError
from typing import Any, Final, final

import grpc
import grpc.aio

from raft.errors import ConfigError
from raft.runtime import Runtime
from raft.transport.base import Network, Respond, Transport
from raft.transport.grpc import CHANNEL_OPTIONS, Arguments, GrpcTransport, PeerIdentity, address_of
from raft.types import NodeId

logger = logging.getLogger("raft.transport")

SERVICE: Final = "raft.v1.Member"


@dataclass(frozen=True)
class Tls:
    """The PEM files for mutual TLS. The certificate must name the host in the member's address."""

    certificate: str | PathLike[str]
    key: str | PathLike[str]
    ca: str | PathLike[str]  # every holder of a certificate from this CA is trusted as a member


def _host_of(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


def _load(tls: Tls, known: list[bytes], host: str) -> list[bytes]:
    """Return the CA, the key and the certificate, which are checked unless they are `known`. Raises ConfigError.

    With `host`, a member at that host must also be able to connect to itself with them.
    """
    paths = [Path(path) for path in (tls.ca, tls.key, tls.certificate)]
    try:
        while (pem := [path.read_bytes() for path in paths]) != known:  # the files may change during the check
            client, server = SSLContext(PROTOCOL_TLS_CLIENT), SSLContext(PROTOCOL_TLS_SERVER)
            for context in (client, server):  # gRPC would only report that it cannot bind the port
                context.load_cert_chain(tls.certificate, tls.key, password="")
                context.load_verify_locations(tls.ca)
                context.verify_mode = CERT_REQUIRED
            if host:
                up, down = MemoryBIO(), MemoryBIO()
                ends = [client.wrap_bio(down, up, server_hostname=host), server.wrap_bio(up, down, server_side=True)]
                for end in ends * 3:  # a handshake has at most three round trips
                    with suppress(SSLWantReadError):
                        end.do_handshake()
            known = pem
    except OSError as error:
        raise ConfigError(f"cannot load {tls}: {error}") from error
    return pem


def _bind(add_port: Callable[[str], int], address: str) -> int:
    try:
        return add_port(address)
    except RuntimeError:  # gRPC names no cause, so find out whether it is the host rather than the port
        try:
            with socket.socket(socket.AF_INET6 if "[" in address else socket.AF_INET) as probe:
                probe.bind((_host_of(address), 0))
        except OSError as error:
            raise OSError(error.errno, f"cannot listen on {address}: {error.strerror}") from None
        raise


@final
class GrpcNetwork(Network):
    def __init__(self, tls: Tls | None, listen: str | None, new_runtime: Callable[[], Runtime] = Runtime) -> None:
        """`listen` is the address to bind, if it differs from the member's own. Raises ConfigError."""
        if not isinstance(tls, Tls | None):
            raise TypeError("`tls` must be a raft.Tls")
        self._tls = tls
        self._listen = listen
        self._new_runtime = new_runtime
        self._channels: dict[str, tuple[list[bytes], Any]] = {}  # by address, each with the files that it uses
        self._calls = Counter[Any]()  # the number of running calls on each channel
        self._pem = _load(tls, [], "") if tls else []
        self._host = ""  # of the member's own address
        self._load_error = ""

    def _current_pem(self) -> list[bytes]:
        """Return the files as they are on disk now, or the last usable ones while a renewal is half done."""
        try:
            self._pem = _load(self._tls, self._pem, self._host) if self._tls else []
        except ConfigError as error:
            if str(error) != self._load_error:
                logger.warning("%s; the previous certificates stay in use", error)
            self._load_error = str(error)
        else:
            self._load_error = ""
        return self._pem

    def transport(self, cluster_id: int, node_id: NodeId, address: str, respond: Respond) -> Transport:
        self._host = _host_of(address)

        async def serve(request: bytes, context: Any) -> bytes:
            return await respond(request)

        handler = grpc.method_handlers_generic_handler(SERVICE, {"Call": grpc.unary_unary_rpc_method_handler(serve)})
        return _Transport(
            PeerIdentity(cluster_id, node_id, instance=node_id),
            [f"http://{self._listen or address}"],
            server_factory=self._server,
            channel_factory=self._channel,
            runtime=self._new_runtime(),
            services=[lambda server: server.add_generic_rpc_handlers((handler,))],
        )

    async def call(self, address: str, request: bytes) -> bytes:
        if address not in self._channels:
            channel = self._channel(f"http://{address}", CHANNEL_OPTIONS)
            self._channels[address] = self._pem, channel
        pem, channel = self._channels[address]
        caller = asyncio.current_task()
        cancellations = caller.cancelling() if caller else 0
        self._calls[channel] += 1
        try:
            response: bytes = await channel.unary_unary(f"/{SERVICE}/Call")(request)
        except asyncio.CancelledError:
            # gRPC cancels the calls of a channel that is closed, although nobody has cancelled their tasks.
            if caller is None or caller.cancelling() > cancellations:
                raise
            raise ConnectionError("the member has stopped") from None
        except grpc.aio.AioRpcError as error:
            if pem != self._current_pem() and self._channels.get(address) == (pem, channel):
                del self._channels[address]
            raise ConnectionError(f"{error.details()}{'' if self._tls else ' (called without TLS)'}") from error
        finally:
            self._calls -= Counter([channel])
            if not self._calls[channel] and self._channels.get(address) != (pem, channel):
                await channel.close()  # it has earlier certificates, and would reconnect with them for ever
        return response

    async def close(self) -> None:
        while self._channels:
            await self._channels.popitem()[1][1].close()

    def _server(self, arguments: Arguments) -> Any:
        server: Any = grpc.aio.server(options=arguments)
        weak = weakref.proxy(server)  # a cycle would keep gRPC's threads after `stop`, and they break a forked child
        add_port = partial(type(server).add_insecure_port, weak)
        if self._pem:
            # gRPC calls the function before each handshake.
            credentials = grpc.dynamic_ssl_server_credentials(self._server_files(), self._server_files, True)
            add_port = partial(type(server).add_secure_port, weak, server_credentials=credentials)
        # GrpcTransport binds every port with `add_insecure_port`, so replace that method to add TLS.
        server.add_insecure_port = partial(_bind, add_port)
        return server

    def _server_files(self) -> Any:
        ca, key, certificate = self._current_pem()
        return grpc.ssl_server_certificate_configuration([(key, certificate)], ca)

    def _channel(self, url: str, arguments: Arguments) -> grpc.aio.Channel:
        if pem := self._current_pem():
            return grpc.aio.secure_channel(address_of(url), grpc.ssl_channel_credentials(*pem), arguments)
        return grpc.aio.insecure_channel(address_of(url), arguments)


class _Transport(GrpcTransport):
    quiet_seconds = 3.0

    async def _identify(self, context: Any) -> PeerIdentity:
        if not self.identity.cluster_id:  # this is normal during a bootstrap, so it is not logged as a refusal
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the member has not found its cluster yet")
        return await super()._identify(context)

    def set_peers(self, peers: dict[NodeId, list[str]]) -> None:
        super().set_peers({peer: [f"http://{address}" for address in peers[peer]] for peer in peers})

    async def stop(self) -> None:
        if not self.identity.cluster_id and self._server is not None:
            # Stop gracefully, or every caller would log an error about this brief reopening
            await self._server.stop(0.1)
        await super().stop()
