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
from itertools import pairwise
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from kvstore.cli import container, etcd
from kvstore.common.urls import ANY_HOSTS, is_secure, unix_path
from kvstore.rpc.own_certificate import load_key_pair
from kvstore.settings.config import ServerConfig, resolve
from kvstore.settings.flags import LOCAL_SECURE_CLIENT
from kvstore.settings.tls import TlsFiles
from kvstore.settings.values import SettingsError

TIMEOUT_SECONDS: Final = 8.0  # longer than the member's own timeout, so that the member's error is shown
EXIT_HEALTHY: Final = 0
EXIT_UNHEALTHY: Final = 1  # `sys.exit(message)` also exits with this code


def member_config(command_line: list[str], environment: Mapping[str, str]) -> ServerConfig:
    """Resolve a member's settings from a command line, which may begin with an init process or with Python."""
    names = [Path(word).name for word in command_line]
    if "kvstore-etcd" in names:
        return etcd.settings(command_line[names.index("kvstore-etcd") + 1 :], environment)

    flags = {}  # stays empty if the command line has neither `kvstore serve` nor the image's entry point
    for index, pair in enumerate(pairwise(names)):
        if pair in (("kvstore", "serve"), ("-m", container.__name__)):
            flags = etcd.go_flags(command_line[index + 2 :])
            break
    # `resolve` refuses --listen-client-urls without --advertise-client-urls. The check does not use the advertised
    # URLs, so any default will do.
    defaults = {"advertise-client-urls": LOCAL_SECURE_CLIENT}
    return resolve(flags, container.member_variables(flags, environment), defaults)


def health_url(config: ServerConfig) -> str | None:
    """Choose a URL that serves /health, preferably one without TLS. Return None if there is no such URL.

    A metrics port with TLS is the last resort, because such a port also verifies the client's IP address.
    """
    client_urls = config.listen_client_http_urls
    if not client_urls and config.rpc != "grpcio":  # the native RPC server also serves HTTP/1.1 on its port
        client_urls = config.listen_client_urls

    urls = [*client_urls, *config.listen_metrics_urls]
    for url in urls:
        if not is_secure(url):
            return url
    return urls[0] if urls else None


def _tls_context(files: TlsFiles | None, environment: Mapping[str, str]) -> ssl.SSLContext:
    """Return a TLS context that does not verify the member's certificate.

    The certificate may not be valid for the local address. Skipping the check is safe, because the request contains no
    secret.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if files and files.client_auth:  # present kvctl's certificate if there is one, and otherwise the member's own
        cert = _kvctl_variable("CERT", environment) or files.cert_file
        key = _kvctl_variable("KEY", environment) or files.key_file
        load_key_pair(context, Path(cert), Path(key))
    return context


def _kvctl_variable(name: str, environment: Mapping[str, str]) -> str | None:
    return environment.get(f"KVCTL_{name}") or environment.get(f"ETCDCTL_{name}")


def request_health(url: str, config: ServerConfig, environment: Mapping[str, str]) -> tuple[int, str]:
    """Return the status and the body of /health. Raises OSError or HTTPException."""
    parts = urlsplit(url)
    connection = HTTPConnection("localhost")  # this host is never dialed, because the socket is set below
    try:
        if unix_path(url):
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(TIMEOUT_SECONDS)
            connection.sock.connect(unix_path(url))
        else:
            host = "127.0.0.1" if parts.hostname in ANY_HOSTS else parts.hostname
            connection.sock = socket.create_connection((host, parts.port or 0), TIMEOUT_SECONDS)
        if is_secure(url):
            connection.sock = _tls_context(config.client_tls, environment).wrap_socket(connection.sock)
        connection.request("GET", "/health")
        response = connection.getresponse()
        return response.status, response.read().decode(errors="replace").strip()
    finally:
        connection.close()


def _read_command_line(pid: str) -> list[str]:
    text = os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes())
    return text.split("\0")[:-1]  # every argument ends with a NUL, so the last piece is empty


def main() -> None:
    try:
        command_line = _read_command_line(pid=sys.argv[1])
        config = member_config(command_line, os.environ)
    except (OSError, SettingsError) as error:
        sys.exit(f"the member's settings cannot be read: {error}")
    url = health_url(config)
    # /health needs HTTP/1.1, which grpcio's ports lack. Without a URL, fall back to kvctl, which may need a login.
    if url is None:
        import subprocess

        kvctl_code = subprocess.call(["kvctl", "endpoint", "health"])
        sys.exit(EXIT_HEALTHY if kvctl_code == 0 else EXIT_UNHEALTHY)
    try:
        status, body = request_health(url, config, os.environ)
    except (OSError, HTTPException) as error:
        sys.exit(f"{url}: {error}")
    print(f"{url}: {body}")
    sys.exit(EXIT_HEALTHY if status == HTTPStatus.OK else EXIT_UNHEALTHY)


if __name__ == "__main__":
    main()
