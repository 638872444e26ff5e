"""The health check of the container image: `python -m kvstore.cli.health PID` exits with 0 if that member is healthy.

The check requests /health, which needs no login, on a port that it finds in the member's settings. A health check
inherits the container's environment variables but not the member's flags, so it reads the flags from the command line
of the process PID.
"""

import os
import socket
import ssl
import sys
from collections.abc import Mapping
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from kvstore.cli import etcd
from kvstore.common.urls import ANY_HOSTS, is_secure, unix_path
from kvstore.settings.config import ServerConfig, resolve
from kvstore.settings.flags import LOCAL_CLIENT
from kvstore.settings.tls import TlsFiles
from kvstore.settings.values import SettingsError

TIMEOUT_SECONDS: Final = 8.0  # longer than the member's own timeout, so that the member's error is shown


def member_config(words: list[str], environment: Mapping[str, str]) -> ServerConfig:
    """Resolve a member's settings from a command line, which may begin with an init process or with Python."""
    names = [Path(word).name for word in words]
    if "kvstore-etcd" in names:
        return etcd.settings(words[names.index("kvstore-etcd") + 1 :], environment)

    flags = {}
    for index in range(len(names)):
        if names[index : index + 2] == ["kvstore", "serve"]:
            flags = etcd.go_flags(words[index + 2 :])
            break
    return resolve(flags, environment, {"advertise-client-urls": LOCAL_CLIENT})  # a required flag, unused here


def health_url(config: ServerConfig) -> str | None:
    """Choose a URL that serves /health.

    A metrics port with TLS is the last resort, because such a port also verifies the client's IP address.
    """
    client_urls = config.listen_client_http_urls
    if not client_urls and config.rpc != "grpcio":
        client_urls = config.listen_client_urls
    return min((*client_urls, *config.listen_metrics_urls), key=is_secure, default=None)


def _context(files: TlsFiles, environment: Mapping[str, str]) -> ssl.SSLContext:
    """Return a TLS context that does not verify the member's certificate.

    The certificate may not be valid for the local address. Skipping the check is safe, because the request contains no
    secret.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if files.client_auth:
        cert = _kvctl_variable("CERT", environment) or files.cert_file
        key = _kvctl_variable("KEY", environment) or files.key_file
        context.load_cert_chain(cert, key)
    return context


def _kvctl_variable(name: str, environment: Mapping[str, str]) -> str | None:
    return environment.get(f"KVCTL_{name}") or environment.get(f"ETCDCTL_{name}")


def request_health(url: str, config: ServerConfig, environment: Mapping[str, str]) -> tuple[int, str]:
    """Return the status and the body of /health. Raises OSError or HTTPException."""
    parts = urlsplit(url)
    connection = HTTPConnection("localhost")
    try:
        if unix_path(url):
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(TIMEOUT_SECONDS)
            connection.sock.connect(unix_path(url))
        else:
            host = "127.0.0.1" if parts.hostname in ANY_HOSTS else parts.hostname
            connection.sock = socket.create_connection((host, parts.port or 0), TIMEOUT_SECONDS)
        if config.client_tls is not None and is_secure(url):
            connection.sock = _context(config.client_tls, environment).wrap_socket(connection.sock)
        connection.request("GET", "/health", headers={"Host": min(config.host_whitelist, default="localhost")})
        response = connection.getresponse()
        return response.status, response.read().decode(errors="replace").strip()
    finally:
        connection.close()


def main() -> None:
    try:
        words = os.fsdecode(Path(f"/proc/{sys.argv[1]}/cmdline").read_bytes()).split("\0")[:-1]
        config = member_config(words, os.environ)
    except (OSError, SettingsError) as error:
        sys.exit(f"the member's settings cannot be read: {error}")
    url = health_url(config)
    # /health needs HTTP/1.1, which grpcio's ports lack. Without a URL, fall back to kvctl, which may need a login.
    if url is None:
        import subprocess

        sys.exit(subprocess.call(["kvctl", "endpoint", "health"]) != 0)
    try:
        status, body = request_health(url, config, os.environ)
    except (OSError, HTTPException) as error:
        sys.exit(f"{url}: {error}")
    print(f"{url}: {body}")
    sys.exit(status != HTTPStatus.OK)


if __name__ == "__main__":
    main()
