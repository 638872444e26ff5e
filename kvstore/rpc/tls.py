"""TLS settings of servers and channels, and their conversion for each RPC implementation.

live_tls.py reloads their files when they change, and `reload_all` does so on request.
"""

import os
import ssl
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Protocol
from weakref import WeakSet

from kvstore.common.redaction import shown_path
from kvstore.common.urls import is_secure
from kvstore.rpc.certificate_files import Expiry
from kvstore.rpc.certificate_policy import Allowed, read_revoked
from kvstore.rpc.lazy_log import LazyLogger
from kvstore.rpc.own_certificate import load_key_pair

log = LazyLogger(__name__)

ALPN: Final = ("h2", "http/1.1")
GRPCIO_KEEPS_FILES: Final = "with --rpc=grpcio, some connections keep the old certificates until this member restarts"

FileStamp = tuple[tuple[int, ...], ...]  # identifies the versions of some files


class Reloadable(Protocol):
    def load(self) -> None:
        """Read the certificate files again. Raises OSError or ValueError, in which case nothing changes."""


RELOADABLE: Final[WeakSet[Reloadable]] = WeakSet()  # everything in this process that holds certificates


def reload_all() -> str:
    """Read all certificate files again, even those that look unchanged. Returns the first error, or ""."""
    first_error = ""
    for reloadable in list(RELOADABLE):
        try:
            reloadable.load()
        except (OSError, ValueError) as error:
            first_error = first_error or str(error)
    return first_error


def client_context(cafile: Path | None = None) -> ssl.SSLContext:
    """Return a client context that behaves the same on all Python versions. `cafile` defaults to the system CAs."""
    context = ssl.create_default_context(cafile=cafile)
    # Python sets STRICT, which refuses certificates that etcd accepts, such as those that `openssl req` makes.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in etcd, a trusted CA need not be a root
    return context


def stamp_of(paths: Iterable[Path | None]) -> FileStamp:
    """Return a value that changes when any of the files does. It uses ctime because a copy may preserve mtime."""
    stats = [os.stat(path) for path in paths if path is not None]
    return tuple([(stat.st_ctime_ns, stat.st_size, stat.st_ino) for stat in stats])


def _read_optional(file: Path | None) -> bytes | None:
    return None if file is None else file.read_bytes()


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsVersions:
    """The allowed TLS versions and TLS 1.2 cipher suites (OpenSSL names; empty means OpenSSL's defaults)."""

    minimum: ssl.TLSVersion = ssl.TLSVersion.TLSv1_2
    maximum: ssl.TLSVersion = ssl.TLSVersion.MAXIMUM_SUPPORTED
    ciphers: tuple[str, ...] = ()

    @property
    def is_default(self) -> bool:
        return self == TlsVersions()

    def apply(self, context: ssl.SSLContext) -> None:
        context.minimum_version = self.minimum
        context.maximum_version = self.maximum
        if self.ciphers:
            context.set_ciphers(":".join(self.ciphers))


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerTls:
    """A server's certificate and its rules for client certificates. All files are in PEM format."""

    cert_file: Path
    key_file: Path
    client_ca_file: Path | None = None  # the CAs that may sign client certificates
    client_auth: bool = False  # require a client certificate
    crl_file: Path | None = None  # a certificate revocation list (CRL)
    allowed: Allowed = field(default_factory=Allowed)  # a client certificate must have one of these names
    of_its_address: bool = False  # a client certificate must match the address that the client connects from
    versions: TlsVersions = field(default_factory=TlsVersions)

    def files(self) -> list[Path]:
        paths = (self.cert_file, self.key_file, self.client_ca_file, self.crl_file)
        return [path for path in paths if path is not None]

    def stamp(self) -> FileStamp:
        """Return a value that changes when any of the files does."""
        return stamp_of(self.files())

    def context(self, protocols: tuple[str, ...] = ALPN) -> ssl.SSLContext:
        """Create an SSL context from the files. Raises OSError or ssl.SSLError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.versions.apply(context)
        context.set_alpn_protocols(list(protocols))
        self.load(context)
        return context

    def load(self, context: ssl.SSLContext) -> None:
        """Load the files into a context. CAs that the context already trusts stay trusted."""
        load_key_pair(context, self.cert_file, self.key_file)
        if self.client_ca_file is not None:
            context.load_verify_locations(self.client_ca_file)
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
            context.verify_mode = ssl.CERT_REQUIRED if self.client_auth else ssl.CERT_OPTIONAL

    def revoked(self) -> frozenset[int]:
        """Return the serial numbers in the CRL. Raises OSError or ValueError."""
        return read_revoked(self.crl_file) if self.crl_file is not None else frozenset()

    def beyond_grpcio(self) -> str:
        """Describe a setting that grpcio's server does not support, or return "" if there is none."""
        if self.crl_file is not None:
            return "certificate revocation lists"
        if self.allowed != Allowed():
            return "allowed certificate names"
        if self.of_its_address:
            return "peer address verification (--peer-skip-client-san-verification turns it off)"
        if not self.versions.is_default:
            return "custom TLS versions or cipher suites"
        return ""

    def grpc_credentials(self) -> Any:
        """Return grpcio credentials that check the files at each handshake and switch to a new, valid key pair."""
        import grpc

        stamp = self.stamp()
        expiry = Expiry(self.cert_file)
        expiry.update()

        def renewed() -> Any:
            """Return a new certificate configuration, or None to make grpcio keep the current one."""
            nonlocal stamp
            try:
                new_stamp = self.stamp()
                if new_stamp == stamp:
                    return None
                self.context()  # raises if the key does not match the certificate
                configuration = self._grpc_configuration()
                expiry.update()
            except (OSError, ValueError) as error:
                log.warning("new certificates cannot be read; keeping the previous ones", reason=str(error))
                return None
            stamp = new_stamp
            log.warning(GRPCIO_KEEPS_FILES)
            return configuration

        return grpc.dynamic_ssl_server_credentials(self._grpc_configuration(), renewed, self.client_auth)

    def _grpc_configuration(self) -> Any:
        import grpc

        pair = (self.key_file.read_bytes(), self.cert_file.read_bytes())
        return grpc.ssl_server_certificate_configuration([pair], _read_optional(self.client_ca_file))


@dataclass(frozen=True, slots=True, kw_only=True)
class ChannelTls:
    """A client's certificate and its rules for server certificates. All files are in PEM format."""

    ca_file: Path | None = None  # the CAs that may sign server certificates; None means the system's CAs
    cert_file: Path | None = None  # presented to servers that request a client certificate
    key_file: Path | None = None
    server_name: str | None = None  # the name that the server certificate must have, if not the target's host
    verify: bool = True  # turned off for manual tests, and between members with self-signed certificates
    allowed: Allowed = field(default_factory=Allowed)  # the certificate must also have one of these names
    versions: TlsVersions = field(default_factory=TlsVersions)
    crl_file: Path | None = None  # a certificate revocation list; only the native implementation checks it
    is_member: bool = False  # a member warns of its expired certificate, and never loads one over a valid one

    def __post_init__(self) -> None:
        for name in ("ca_file", "cert_file", "key_file", "crl_file"):
            path = getattr(self, name)
            if isinstance(path, str):  # a program's settings may give paths as strings
                object.__setattr__(self, name, Path(path))

    def context(self) -> ssl.SSLContext:
        """Create an SSL context from the files. Raises OSError or ssl.SSLError."""
        # Loading the system's CAs blocks the event loop for about 100 ms, which is wasted if nothing is verified.
        needs_cas = self.verify or self.ca_file is not None
        context = client_context(self.ca_file) if needs_cas else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.versions.apply(context)
        context.set_alpn_protocols(["h2"])
        if self.cert_file is not None:
            load_key_pair(context, self.cert_file, self.key_file)
        if not self.verify:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context

    def load_problem(self, error: Exception) -> str:
        """Return the message for an error of `context`, or of reading a file."""
        paths = (self.ca_file, self.cert_file, self.key_file, self.crl_file)
        reason = isinstance(error, OSError) and error.strerror  # without the path
        return f"cannot load the TLS files {', '.join(shown_path(path) for path in paths if path)}: {reason or error}"

    def grpc_credentials(self) -> Any:
        """Return grpcio credentials. Raises ValueError if `verify` is off."""
        import grpc

        if not self.verify:
            raise ValueError(
                "grpcio always verifies the server certificate; use the native RPC implementation to skip that"
            )
        return grpc.ssl_channel_credentials(
            root_certificates=_read_optional(self.ca_file),
            private_key=_read_optional(self.key_file),
            certificate_chain=_read_optional(self.cert_file),
        )


def tls_for(target: str, tls: ChannelTls | None) -> ChannelTls | None:
    """Return the TLS settings for a target, or None. For a URL, the scheme decides. A bare address uses `tls`."""
    if is_secure(target):
        return tls or ChannelTls()
    return None if "://" in target else tls
