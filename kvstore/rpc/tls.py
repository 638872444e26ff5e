"""TLS at both ends of a connection: the files, and what each front makes of them.

Servers and channels reload their files when they change, so certificates and CAs can be replaced without a restart.
"""

import os
import re
import ssl
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, final

import structlog

from kvstore.common.urls import is_secure
from kvstore.rpc.certificate_policy import Admission, Allowed, read_revoked

log = structlog.get_logger(__name__)

ALPN: Final = ("h2", "http/1.1")
RELOAD_SECONDS: Final = 1.0  # how often the files are checked for changes
_PEM_BODY: Final = re.compile(rb"CERTIFICATE-----([^-]+)-----END")


def client_context(cafile: Path | None = None) -> ssl.SSLContext:
    """A context that verifies servers in the same way on every version of Python. cafile: None for the system's CAs."""
    context = ssl.create_default_context(cafile=cafile)
    # Python 3.13 sets both flags. The first refuses certificates that etcd accepts, such as those that `openssl req`
    # makes by default. The second accepts chains that do not end at a root CA.
    context.verify_flags &= ~(ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN)
    return context


def _stamp(paths: Iterable[Path | None]) -> tuple[tuple[int, ...], ...]:
    """A value that changes when a file does. It uses ctime because a copy may preserve mtime."""
    stats = [os.stat(path) for path in paths if path is not None]
    return tuple([(stat.st_ctime_ns, stat.st_size, stat.st_ino) for stat in stats])


def _read_trusted(ca_file: Path | None) -> frozenset[bytes]:
    """The certificates in the file. SSLContext.get_ca_certs would leave out self-signed ones that are not CAs."""
    bodies = _PEM_BODY.findall(ca_file.read_bytes()) if ca_file is not None else []
    return frozenset(b"".join(body.split()) for body in bodies)


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsVersions:
    """What both ends may agree on. ciphers: those of TLS 1.2, by OpenSSL's names; empty: OpenSSL's choice."""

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
    """What a server shows, and which clients it accepts. Files are PEM."""

    cert_file: Path
    key_file: Path
    client_ca_file: Path | None = None  # the authorities whose certificates a client may show
    client_auth: bool = False  # every client must show one
    crl_file: Path | None = None  # revoked certificates
    allowed: Allowed = field(default_factory=Allowed)  # names of which a client's certificate must have one
    of_its_address: bool = False  # a client's certificate must belong to the machine that shows it
    versions: TlsVersions = field(default_factory=TlsVersions)

    def files(self) -> list[Path]:
        found = (self.cert_file, self.key_file, self.client_ca_file, self.crl_file)
        return [path for path in found if path is not None]

    def stamp(self) -> tuple[tuple[int, ...], ...]:
        """Changes when a file does."""
        return _stamp(self.files())

    def context(self, protocols: tuple[str, ...] = ALPN) -> ssl.SSLContext:
        """Raises OSError or ssl.SSLError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.versions.apply(context)
        context.set_alpn_protocols(list(protocols))
        self.load(context)
        return context

    def load(self, context: ssl.SSLContext) -> None:
        """Load the files into a context. CAs that the context already trusts stay trusted."""
        context.load_cert_chain(self.cert_file, self.key_file)
        if self.client_ca_file is not None:
            context.load_verify_locations(self.client_ca_file)
            context.verify_mode = ssl.CERT_REQUIRED if self.client_auth else ssl.CERT_OPTIONAL

    def revoked(self) -> frozenset[int]:
        """Raises OSError or ValueError."""
        return read_revoked(self.crl_file) if self.crl_file is not None else frozenset()

    def beyond_grpcio(self) -> str:
        """What grpcio's server cannot do of this; "" when it can do all."""
        if self.crl_file is not None:
            return "a list of revoked certificates"
        if self.allowed != Allowed():
            return "allowed names of certificates"
        if self.of_its_address:
            return "check of a peer's address (--peer-skip-client-san-verification leaves it out)"
        return "" if self.versions.is_default else "versions of TLS and cipher suites"

    def grpc_credentials(self) -> Any:
        """They look at the files again at each handshake, and use new ones when key and certificate belong together."""
        import grpc

        stamp = self.stamp()

        def renewed() -> Any:
            nonlocal stamp
            try:
                found = self.stamp()
                if found == stamp:
                    return None
                self.context()  # raises when key and certificate do not belong together
                configuration = self._grpc_configuration()
            except (OSError, ssl.SSLError) as error:
                log.warning("new certificates cannot be read: the old ones stay", reason=str(error))
                return None
            stamp = found
            return configuration

        return grpc.dynamic_ssl_server_credentials(self._grpc_configuration(), renewed, self.client_auth)

    def _grpc_configuration(self) -> Any:
        import grpc

        pair = (self.key_file.read_bytes(), self.cert_file.read_bytes())
        authority = self.client_ca_file.read_bytes() if self.client_ca_file is not None else None
        return grpc.ssl_server_certificate_configuration([pair], authority)


@dataclass(frozen=True, slots=True, kw_only=True)
class ChannelTls:
    """What a client shows, and which servers it accepts. Files are PEM."""

    ca_file: Path | None = None  # the authorities that may have signed a server's certificate; None: the system's
    cert_file: Path | None = None  # shown to servers that ask for it
    key_file: Path | None = None
    server_name: str | None = None  # the name that the certificate must have, when it is not the target's host
    verify: bool = True  # off for tests by hand, and among members that have made their certificates themselves
    allowed: Allowed = field(default_factory=Allowed)  # names of which the certificate must have one as well
    versions: TlsVersions = field(default_factory=TlsVersions)
    crl_file: Path | None = None  # revoked certificates; only the nghttp2 front checks them

    def context(self) -> ssl.SSLContext:
        """Raises OSError or ssl.SSLError."""
        context = client_context(self.ca_file)
        self.versions.apply(context)
        context.set_alpn_protocols(["h2"])
        if self.cert_file is not None:
            context.load_cert_chain(self.cert_file, self.key_file)
        if not self.verify:
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
        return context

    def grpc_credentials(self) -> Any:
        """Raises ValueError without `verify`."""
        import grpc

        if not self.verify:
            raise ValueError("grpcio always checks a server's certificate; only the nghttp2 front can leave that out")
        read = [
            path.read_bytes() if path is not None else None for path in (self.ca_file, self.key_file, self.cert_file)
        ]
        return grpc.ssl_channel_credentials(*read)


@final
class _ReplaceableContext(ssl.SSLContext):
    """Makes each connection with the newest context, because the event loop keeps one context for a listener.

    Reloading into one context would not do: OpenSSL cannot remove a CA from it, and would resume its old sessions.
    """

    current: ssl.SSLContext

    def wrap_bio(self, *arguments: Any, **named: Any) -> ssl.SSLObject:
        return self.current.wrap_bio(*arguments, **named)


@final
class LiveTls:
    """A server's or channel's TLS, kept up to date with its files. `context` and `admission` stay the same objects."""

    def __init__(self, tls: ServerTls | ChannelTls, protocols: tuple[str, ...] = ALPN) -> None:
        """protocols: those that a server offers. Raises OSError, ssl.SSLError or ValueError."""
        self.tls = tls
        self._ca_file = tls.client_ca_file if isinstance(tls, ServerTls) else tls.ca_file
        self._files = (tls.cert_file, tls.key_file, self._ca_file, tls.crl_file)
        self._make_context = partial(tls.context, protocols) if isinstance(tls, ServerTls) else tls.context
        self._told = ""  # the last problem in the log
        self.context = _ReplaceableContext(ssl.PROTOCOL_TLS_SERVER)
        self.admission = Admission(tls.allowed, of_its_address=isinstance(tls, ServerTls) and tls.of_its_address)
        self.load()

    def load(self) -> None:
        """Use the files as they are now. Raises OSError, ssl.SSLError or ValueError, and changes nothing then."""
        stamp = _stamp(self._files)
        trusted = _read_trusted(self._ca_file)
        context = self._make_context()
        revoked = read_revoked(self.tls.crl_file) if self.tls.crl_file is not None else frozenset()
        self._stamp, self.context.current = stamp, context
        self.admission.update(context, trusted, revoked)

    def load_if_changed(self) -> bool:
        """Whether the files had changed. Call it regularly. Raises as `load` does."""
        self.admission.forget_closed()
        if _stamp(self._files) == self._stamp:
            return False
        self.load()
        return True

    def refresh(self) -> None:
        """Use the files that have changed. If they cannot be used, that is logged once and the old ones stay in use."""
        try:
            if self.load_if_changed():
                self._told = ""
                log.info("certificates read again", certificate=str(self.tls.cert_file))
        except (OSError, ValueError) as error:
            if str(error) != self._told:
                self._told = str(error)
                log.warning("new certificates cannot be read: the old ones stay", reason=self._told)


def tls_for(target: str, tls: ChannelTls | None) -> ChannelTls | None:
    """The TLS of a channel to the target. The scheme decides whether there is any; without a scheme, `tls` does."""
    if is_secure(target):
        return tls or ChannelTls()
    return None if "://" in target else tls
