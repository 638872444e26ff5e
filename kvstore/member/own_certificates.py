"""The certificates that a member issues to itself with --cluster-key, at every start.

    peer port     names no address and never expires, so that neither a move nor a wrong clock isolates the member
    client port   names the member's hosts, and is renewed while the member runs

Their files exist only in memory, so a copy of the data directory gives no access to the cluster.
"""

import asyncio
import ctypes
import os
import time
import weakref
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NoReturn, final

import structlog

from kvstore.common.urls import ANY_HOSTS, unix_path
from kvstore.member.cluster_key import CLIENT, FOREVER, SERVER, ClusterKey, KeyFileError
from kvstore.rpc.address import host_of, host_port
from kvstore.settings.cluster_key import ClusterKeySettings
from kvstore.settings.config import ServerConfig
from kvstore.settings.tls import TlsFiles
from kvstore.store.data.directory import BootstrapError

log = structlog.get_logger("kvstore")

LIFETIME_SECONDS: Final = 90 * 86400  # of the client port's certificate, which is renewed after a third of it
POLL_SECONDS: Final = 1.0
# The host name that marks a member's certificate. Whatever a user is called, its certificate has no host name.
PEER_NAME: Final = "member.kvstore.invalid"
LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")
_MFD_CLOEXEC: Final = 1


def _memfd_create() -> int:
    """Call the C library, since portable builds of Python, such as conda-forge's, lack `os.memfd_create`."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"kvstore-tls", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


@final
class _MemoryFile:
    """A file without a disk, with a path for the ssl module and for the relay processes."""

    def __init__(self, content: bytes) -> None:
        self._descriptor = _memfd_create()
        weakref.finalize(self, os.close, self._descriptor)
        self.path = Path("/proc/self").resolve() / "fd" / str(self._descriptor)
        self.replace(content)

    def replace(self, content: bytes) -> None:
        """Replace the file atomically."""
        with open(_memfd_create(), "wb", buffering=0) as file:
            file.write(content)
            os.dup2(file.fileno(), self._descriptor, inheritable=False)


@final
class OwnCertificates:
    """`config` is the member's configuration with the TLS settings of both ports. The files last as long as this."""

    def __init__(self, config: ServerConfig, settings: ClusterKeySettings) -> None:
        """Raises BootstrapError."""
        urls = (*config.advertise_client_urls, *config.listen_client_urls, *config.listen_client_http_urls)
        hosts = {host_of(host_port(url)) for url in urls if not unix_path(url)}
        self._hosts = sorted({*hosts, *settings.hosts, *LOOPBACK}.difference(ANY_HOSTS))
        self._issued_at = time.time()
        try:
            self._key = ClusterKey(settings.file)
        except KeyFileError as error:
            raise BootstrapError(f"--cluster-key: {error}") from None
        log.info("using the cluster key", signs=self._key.names[0], trusts=self._key.names, hosts=self._hosts)

        self._client_file = _MemoryFile(self._for_clients(self._issued_at))
        self._ca_file = _MemoryFile(self._key.trusted)
        self._peer_file = _MemoryFile(b"".join(self._key.issue(PEER_NAME, FOREVER, [SERVER, CLIENT], [PEER_NAME])))
        client_tls = TlsFiles(
            cert_file=self._client_file.path,
            key_file=self._client_file.path,
            ca_file=self._ca_file.path,  # without `client_auth`, so a client may also come with a password or a token
            protocol=settings.protocol,
        )
        peer_tls = replace(
            client_tls,
            cert_file=self._peer_file.path,
            key_file=self._peer_file.path,
            client_auth=True,
            allowed_hosts=(PEER_NAME,),
            server_name=PEER_NAME,
        )
        auth = replace(config.auth, cluster_keys=tuple(name.encode() for name in self._key.names))
        self.config = replace(config, client_tls=client_tls, peer_tls=peer_tls, auth=auth)

    async def renew(self, clock: Callable[[], int]) -> NoReturn:
        """Keep the client port's certificate valid by `clock`, in nanoseconds. The port reloads the file by itself."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            now = clock() / 1e9
            if abs(now - self._issued_at) < LIFETIME_SECONDS / 3:
                continue
            try:
                self._client_file.replace(self._for_clients(now))
                self._issued_at = now
            except OSError as error:
                log.warning("cannot renew the certificate yet", reason=error.strerror)

    def _for_clients(self, now: float) -> bytes:
        until = datetime.fromtimestamp(now + LIFETIME_SECONDS, UTC)
        return b"".join(self._key.issue("kvstore", until, [SERVER], self._hosts))
