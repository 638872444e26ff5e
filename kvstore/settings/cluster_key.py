"""Validates --cluster-key, and lists the defaults that it changes."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from kvstore.common.urls import is_secure
from kvstore.settings.clustering import has_data
from kvstore.settings.flags import LOCAL_SECURE_CLIENT, LOCAL_SECURE_PEER, SETTINGS
from kvstore.settings.tls_protocol import TlsProtocol, tls_protocol
from kvstore.settings.values import Values

_DEFAULTS: Final = {
    "listen-client-urls": "https://0.0.0.0:2379",
    "listen-peer-urls": "https://0.0.0.0:2380",
    "advertise-client-urls": LOCAL_SECURE_CLIENT,
    "initial-advertise-peer-urls": LOCAL_SECURE_PEER,
    "enable-client-metrics": "false",  # metrics need no login, and name every team's queues
}
SETTINGS_WITH_KEY: Final = SETTINGS | {flag: replace(SETTINGS[flag], default=text) for flag, text in _DEFAULTS.items()}

_URL_FLAGS: Final = (
    *("listen-client-urls", "listen-client-http-urls", "advertise-client-urls"),
    *("listen-peer-urls", "initial-advertise-peer-urls"),
)
_MOVE_HINT: Final = "a member that has data may keep http:// URLs if it also listens for peers on https://"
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
    requires_logins: bool  # False while a running cluster moves to the key, and still has clients without TLS


def cluster_key_settings(values: Values, data_dir: Path) -> ClusterKeySettings | None:
    """Return None without --cluster-key. Raises SettingsError if another setting contradicts it."""
    file = values.path("cluster-key")
    hosts = values.listed("tls-san")
    if file is None:
        if hosts:
            raise values.error("tls-san", "--cluster-key is also required")
        return None

    if values.text("rpc") == "grpcio":
        raise values.error("rpc", "grpcio does not support --cluster-key; use native")
    for flag in _REPLACED_FLAGS:
        if values.text(flag) != SETTINGS[flag].default:
            raise values.error(flag, "conflicts with --cluster-key, which provides all certificates; omit it")
    is_moving = has_data(data_dir) and any(map(is_secure, values.urls("listen-peer-urls")))
    for flag in _URL_FLAGS:
        for url in values.urls(flag):
            if url.startswith("http://") and not is_moving:
                raise values.error(flag, f"{url}: with --cluster-key, use https://; {_MOVE_HINT}")
    has_plain_clients = any(url.startswith("http://") for url in values.urls("listen-client-urls"))
    return ClusterKeySettings(file, hosts, tls_protocol(values), requires_logins=not has_plain_clients)
