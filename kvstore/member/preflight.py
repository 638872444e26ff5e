"""Checks that a member's settings can work on this machine: that its ports are free and its files are readable.

The checks run before the data directory is created, so that a wrong setting does not leave a directory behind.
"""

import os
from pathlib import Path

import structlog

from kvstore.common.redaction import shown_path
from kvstore.member.tls import tls_problem
from kvstore.rpc import choose_implementation, default_implementation
from kvstore.rpc.address import host_port
from kvstore.rpc.server.sockets import can_listen
from kvstore.settings.config import ServerConfig
from kvstore.store.access import jwt_tokens
from kvstore.store.data.directory import BootstrapError

log = structlog.get_logger("kvstore")


def choose_rpc_implementation(config: ServerConfig) -> str:
    """Apply --rpc, and return the implementation in use, such as "native" or "grpcio". Raises BootstrapError."""
    if config.rpc:
        choose_implementation(config.rpc)
    implementation = default_implementation()
    if implementation == "grpcio" and config.relays:
        raise BootstrapError("--rpc=grpcio does not support relays; remove --relays, or use --rpc=native")
    if implementation == "grpcio" and not config.listen_client_http_urls:
        log.info(
            "--rpc=grpcio does not serve HTTP/1.1 (/health, /version, /metrics) on the client port; "
            "set --listen-client-http-urls to serve it on another port"
        )
    return implementation


async def check_ports(config: ServerConfig, rpc_implementation: str) -> None:
    """Raise OSError if an address is unavailable, or BootstrapError if the TLS settings cannot be used."""
    for urls in (
        config.listen_peer_urls,
        config.listen_client_urls,
        config.listen_client_http_urls,
        config.listen_metrics_urls,
    ):
        for url in urls:
            await can_listen(host_port(url))

    problem = tls_problem(config, rpc_implementation)
    if problem:
        raise BootstrapError(problem)


def auth_problem(config: ServerConfig) -> str:
    """Return the reason why the files of --auth-token or --oidc-* cannot be used, or "" if they can."""
    for oidc in config.auth.issuers:
        for flag, path in (("ca-file", oidc.ca_file), ("discovery-token-file", oidc.token_file)):
            if path is not None and not os.access(path, os.R_OK):
                return f"--{oidc.flag_prefix}-{flag}: {shown_path(path)} cannot be read"

    try:
        jwt_tokens(config.auth.jwt)
    except OSError as error:
        return f"--auth-token: {shown_path(Path(error.filename))} cannot be read: {error.strerror}"
    except ValueError as error:
        return f"--auth-token: {error}"
    return ""
