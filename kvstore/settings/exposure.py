"""Refuses the settings that would open a member to other machines, unless --insecure is set.

Beyond loopback, clients need TLS and peers mutual TLS. That holds for the addresses at which a member listens, and for
those that it advertises or dials. Two more checks run while it serves: a client on another machine needs a certificate
or a login (store/access/callers.py), and no peer on another machine is dialed without TLS (member/opening.py).
"""

from collections.abc import Iterator
from typing import Final

from kvstore.common.urls import is_local, is_secure
from kvstore.settings.clustering import has_data
from kvstore.settings.config import ServerConfig
from kvstore.settings.values import SettingsError

_ADVICE_WITHOUT_DATA: Final = """\
To secure a new cluster, create a key once and copy it to every machine. Start each member with it, and with https://
in its URLs. Then write credentials for the clients (docs/operations/security.md):

    kvstore key create cluster.key
    kvstore serve --cluster-key cluster.key --advertise-client-urls https://THIS_HOST:2379 ...
    kvstore key credentials cluster.key root root

To run open to everyone who reaches its ports, set --insecure or KVSTORE_INSECURE=true. A cluster that has run without
TLS needs that until it has moved to TLS (docs/operations/security.md#move-a-running-cluster-to-tls)."""
# The commands above would turn a single member's authentication on, and so lock out its clients.
_ADVICE_WITH_DATA: Final = """\
This member has data, which is unchanged. If it has run with these settings, add KVSTORE_INSECURE=true or --insecure.
It then stays open to everyone who reaches its ports.

To secure it without locking out its clients, see docs/operations/security.md#move-a-running-cluster-to-tls."""


def check_closed(config: ServerConfig) -> None:
    """Raise SettingsError, with the commands that help, if other machines could read or change this member's data."""
    problems = [] if config.insecure else list(_problems(config))
    if problems:
        listed = "".join(f"\n    {problem}" for problem in problems)
        advice = _ADVICE_WITH_DATA if has_data(config.data_dir) else _ADVICE_WITHOUT_DATA
        raise SettingsError(
            f"refusing to start, because this member would be open to other machines:\n{listed}\n\n{advice}"
        )


def _problems(config: ServerConfig) -> Iterator[str]:
    client_urls = {
        "listen-client-urls": config.listen_client_urls,
        "listen-client-http-urls": config.listen_client_http_urls,
        "advertise-client-urls": config.advertise_client_urls,
    }
    peer_urls = {
        "listen-peer-urls": config.listen_peer_urls,
        "initial-advertise-peer-urls": config.initial_advertise_peer_urls,
        "join": config.join,
        "initial-cluster": [url for name, urls in config.initial_cluster if name != config.name for url in urls],
    }
    verifies_peers = config.cluster_key is not None or (config.peer_tls is not None and config.peer_tls.client_auth)
    for flag, urls in (client_urls | peer_urls).items():
        remote = [url for url in urls if not is_local(url)]
        if plain := [url for url in remote if not is_secure(url)]:
            yield f"--{flag}: no TLS at {', '.join(plain)}"
        elif remote and flag in peer_urls and not verifies_peers:
            yield f"--{flag}: no --peer-trusted-ca-file checks the certificates at {', '.join(remote)}"
