"""The gRPC network of raft/member: the transport, a unary call on the same port, and mutual TLS for both."""

from dataclasses import dataclass
from os import PathLike
from pathlib import Path
from ssl import PROTOCOL_TLS_SERVER, SSLContext
from typing import Any, Final, final

import grpc
import grpc.aio

from raft.errors import ConfigError
from raft.transport.base import Network, Respond, Transport
from raft.transport.grpc import CHANNEL_OPTIONS, Arguments, GrpcTransport, PeerIdentity, address_of
from raft.types import NodeId

SERVICE: Final = "raft.v1.Member"


@dataclass(frozen=True)
class Tls:
    """The PEM files for mutual TLS. The certificate must name the host in the member's address."""

    certificate: str | PathLike[str]
    key: str | PathLike[str]
    ca: str | PathLike[str]  # every holder of a certificate from this CA is trusted as a member


@final
class GrpcNetwork(Network):
    def __init__(self, tls: Tls | None, listen: str | None) -> None:
        """`listen` is the address to bind, if it differs from the member's own. Raises ConfigError."""
        self._listen = listen
        self._channels: dict[str, Any] = {}
        self._pem: list[bytes] = []
        if not isinstance(tls, Tls | None):
            raise TypeError("`tls` must be a raft.Tls")
        if tls is not None:
            try:  # check the files here, because gRPC would only report that it cannot bind the port
                context = SSLContext(PROTOCOL_TLS_SERVER)
                context.load_cert_chain(tls.certificate, tls.key, password="")
                context.load_verify_locations(tls.ca)
            except OSError as error:
                raise ConfigError(f"cannot load {tls}: {error}") from error
            self._pem = [Path(path).read_bytes() for path in (tls.ca, tls.key, tls.certificate)]

    def transport(self, cluster_id: int, node_id: NodeId, address: str, respond: Respond) -> Transport:
        async def serve(request: bytes, context: Any) -> bytes:
            return await respond(request)

        handler = grpc.method_handlers_generic_handler(SERVICE, {"Call": grpc.unary_unary_rpc_method_handler(serve)})
        return _Transport(
            PeerIdentity(cluster_id, node_id, instance=node_id),
            [f"http://{self._listen or address}"],
            server_factory=self._server,
            channel_factory=self._channel,
            services=[lambda server: server.add_generic_rpc_handlers((handler,))],
        )

    async def call(self, address: str, request: bytes) -> bytes:
        if address not in self._channels:
            self._channels[address] = self._channel(f"http://{address}", CHANNEL_OPTIONS)
        try:
            response: bytes = await self._channels[address].unary_unary(f"/{SERVICE}/Call")(request)
        except grpc.aio.AioRpcError as error:
            raise ConnectionError(error.details()) from error
        return response

    async def close(self) -> None:
        while self._channels:
            await self._channels.popitem()[1].close()

    def _server(self, arguments: Arguments) -> Any:
        server: Any = grpc.aio.server(options=arguments)
        if self._pem:
            ca, key, certificate = self._pem
            credentials = grpc.ssl_server_credentials([(key, certificate)], ca, require_client_auth=True)
            # GrpcTransport binds every port with `add_insecure_port`, so replace that method to add TLS.
            server.add_insecure_port = lambda address: server.add_secure_port(address, credentials)
        return server

    def _channel(self, url: str, arguments: Arguments) -> grpc.aio.Channel:
        if self._pem:
            return grpc.aio.secure_channel(address_of(url), grpc.ssl_channel_credentials(*self._pem), arguments)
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
