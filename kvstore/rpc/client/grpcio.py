"""Channels of the grpcio implementation: `grpc.aio` channels configured from our options."""

from typing import Any

import grpc.aio

from kvstore.rpc.address import host_of, host_port, is_unix
from kvstore.rpc.options import MESSAGE_BYTES_MAX, ChannelOptions, grpc_arguments
from kvstore.rpc.tls import ChannelTls, tls_for


def channel(target: str, options: ChannelOptions) -> grpc.aio.Channel:
    """Create a channel to one member."""
    arguments = [
        *grpc_arguments(options),
        ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
        # A failed request may still have reached the server, so only the caller may decide to retry it.
        ("grpc.enable_retries", 0),
        # Ignore the http_proxy variable. It is meant for internet traffic, and members are dialed directly.
        ("grpc.enable_http_proxy", 0),
        # Do not share connections between channels, since they would then share failures and flow control.
        ("grpc.use_local_subchannel_pool", 1),
    ]
    return peer_channel(host_port(target), arguments, tls_for(target, options.tls))


def peer_channel(target: str, arguments: list[tuple[str, Any]], tls: ChannelTls | None = None) -> grpc.aio.Channel:
    if tls is None:
        return grpc.aio.insecure_channel(target, options=arguments)

    name = tls.server_name
    if not name and is_unix(target):
        name = host_of(target)  # grpcio would expect the socket's whole path as the name in the certificate
    if name:
        arguments = [*arguments, ("grpc.ssl_target_name_override", name)]
    return grpc.aio.secure_channel(target, tls.grpc_credentials(), options=arguments)
