"""Checks that a member's settings can work on this machine: that its ports are free and its files are readable.

The checks run before the data directory is created, so that a wrong setting does not leave a directory behind.
"""

import os
from ipaddress import ip_address

import structlog

from kvstore.common.urls import is_secure, unix_path
from kvstore.member.tls import plain_peer_urls, tls_problem
from kvstore.rpc import choose_front, default_front
from kvstore.rpc.address import host_of, host_port
from kvstore.rpc.certificate_address import is_ip_address
from kvstore.rpc.server.sockets import can_listen
from kvstore.server.auth import jwt_tokens
from kvstore.server.data.directory import BootstrapError
from kvstore.settings.config import ServerConfig

log = structlog.get_logger("kvstore")


def choose_rpc_implementation(config: ServerConfig) -> str:
    """Apply --rpc, and return the implementation in use, such as "native" or "grpcio". Raises BootstrapError."""
    if config.rpc:
        choose_front(config.rpc)
    implementation = default_front()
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


def warn_if_exposed(config: ServerConfig, *, has_users: bool) -> None:
    """Name the URLs that other machines can reach without TLS, or without a login."""
    clients = [url for url in (*config.listen_client_urls, *config.listen_client_http_urls) if not _is_local(url)]
    without_tls = [url for url in (*clients, *plain_peer_urls(config)) if not is_secure(url) and not _is_local(url)]
    without_users = [] if has_users else clients
    if without_tls or without_users:
        log.warning(
            "this member listens beyond loopback without TLS or without users; see docs/operations/security.md",
            without_tls=without_tls,
            without_users=without_users,
        )


def _is_local(url: str) -> bool:
    if unix_path(url):
        return True
    host = host_of(host_port(url))
    return ip_address(host).is_loopback if is_ip_address(host) else host == "localhost"


def auth_problem(config: ServerConfig) -> str:
    """Return the reason why the files of --auth-token or --oidc-* cannot be used, or "" if they can."""
    for oidc in config.auth.issuers:
        for flag, path in (("ca-file", oidc.ca_file), ("discovery-token-file", oidc.token_file)):
            if path is not None and not os.access(path, os.R_OK):
                return f"--{oidc.flag_prefix}-{flag}: {path} cannot be read"

    try:
        jwt_tokens(config.auth.jwt)
    except OSError as error:
        return f"--auth-token: {error.filename} cannot be read: {error.strerror}"
    except ValueError as error:
        return f"--auth-token: {error}"
    return ""
