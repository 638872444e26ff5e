"""Validates --cluster-key, and lists the defaults that it changes."""

import re
import sys
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from kvstore.common.urls import is_secure, unix_path
from kvstore.settings.flags import LOCAL_SECURE_CLIENT, LOCAL_SECURE_PEER, SETTINGS
from kvstore.settings.tls_protocol import TlsProtocol, tls_protocol
from kvstore.settings.values import Values

_DEFAULTS: Final = {
    "listen-client-urls": "https://0.0.0.0:2379",
    "listen-peer-urls": "https://0.0.0.0:2380",
    "advertise-client-urls": LOCAL_SECURE_CLIENT,
    "initial-advertise-peer-urls": LOCAL_SECURE_PEER,
    "enable-client-metrics": "false",  # they need no login
}
SETTINGS_WITH_KEY: Final = SETTINGS | {flag: replace(SETTINGS[flag], default=text) for flag, text in _DEFAULTS.items()}

_HOST_NAME: Final = re.compile(r"(\*\.)?([\w-]{1,63}\.)*(?!\d+$)[\w-]{1,63}")  # its last label is not a number
_CLIENT_FLAGS: Final = ("listen-client-urls", "listen-client-http-urls", "advertise-client-urls")
_PEER_FLAGS: Final = ("listen-peer-urls", "initial-advertise-peer-urls", "initial-cluster", "join")
_REPLACED_FLAGS: Final = (
    *("cert-file", "key-file", "trusted-ca-file", "client-cert-auth", "auto-tls"),
    *("peer-cert-file", "peer-key-file", "peer-trusted-ca-file", "peer-client-cert-auth", "peer-auto-tls"),
    *("client-crl-file", "client-cert-allowed-cn", "client-cert-allowed-hostname"),
    *("peer-crl-file", "peer-cert-allowed-cn", "peer-cert-allowed-hostname"),
    *("peer-client-cert-file", "peer-client-key-file"),
)


@dataclass(frozen=True, slots=True)
class ClusterKeySettings:
    file: Path
    hosts: tuple[str, ...]  # the names and addresses of --tls-san
    protocol: TlsProtocol


def cluster_key_settings(values: Values, has_data: bool) -> ClusterKeySettings | None:
    """Return None without --cluster-key. Raises SettingsError if another setting contradicts it."""
    file = values.path("cluster-key")
    hosts = values.listed("tls-san")
    is_moving = values.boolean("moving-to-cluster-key")
    if file is None:
        if hosts or is_moving:
            raise values.error("tls-san" if hosts else "moving-to-cluster-key", "--cluster-key is also required")
        return None

    if sys.platform != "linux":
        raise values.error("cluster-key", "needs Linux; use your own CA here")
    if values.text("rpc") == "grpcio":
        raise values.error("rpc", "grpcio does not support --cluster-key; use native")
    for flag in _REPLACED_FLAGS:
        if values.text(flag) != SETTINGS[flag].default:
            raise values.error(flag, "conflicts with --cluster-key, which provides all certificates; omit it")
    _check_urls(values, is_moving, has_data)
    for host in hosts:
        if not _is_host(host):
            raise values.error("tls-san", f"{host!r} is no host name or IP address; omit any scheme, port or brackets")
    if is_moving and not has_data:  # a new cluster would serve without logins
        raise values.error("moving-to-cluster-key", "only a member with data can move; omit it for a new one")
    return ClusterKeySettings(file, hosts, tls_protocol(values))


def _is_host(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return _HOST_NAME.fullmatch(text) is not None
    return True


def _check_urls(values: Values, is_moving: bool, has_data: bool) -> None:
    or_move = ", or set --moving-to-cluster-key" if has_data else ""
    for flag in (*_CLIENT_FLAGS, *_PEER_FLAGS):
        for item in values.listed(flag):
            if "http://" in item and not is_moving:
                raise values.error(flag, f"{item}: with --cluster-key, use https://{or_move}")
    for flag in (*_CLIENT_FLAGS, "tls-san"):
        for item in values.listed(flag):
            if not item.isascii() and not unix_path(item):
                raise values.error(flag, f"{item}: a certificate holds only ASCII; use the name's xn-- form")
    if is_moving and not any(map(is_secure, values.urls("listen-peer-urls"))):  # else the old port would use TLS
        raise values.error("listen-peer-urls", "--moving-to-cluster-key needs an https:// URL beside the old ones")
