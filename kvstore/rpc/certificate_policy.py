"""Checks on certificates that a trusted CA has signed: revocation and allowed names.

TLS itself does not check these, so every listener and every peer channel does so after the handshake. As in etcd, a
certificate is revoked if its serial number is in the CRL, regardless of the CRL's dates. On the peer port the
certificate must also match the client's address (certificate_address.py).

Open connections are checked again when the files change. Nothing records which CA signed a connection's
certificate, so removing any CA closes all connections that were verified before the removal. Trusted clients reconnect.
"""

import ssl
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, final
from weakref import WeakSet

from kvstore.rpc import certificate_address
from kvstore.rpc.certificate_address import alternative_names
from kvstore.rpc.lazy_log import LazyLogger

log = LazyLogger(__name__)

PEM_BEGIN: Final = b"-----BEGIN"
LOG_SECONDS: Final = 60.0
LOG_LINES_MAX: Final = 20  # about refused connections, in LOG_SECONDS


@dataclass(frozen=True, slots=True, kw_only=True)
class Allowed:
    """An allow list: a certificate must have at least one of these names. An empty list allows every name."""

    names: tuple[str, ...] = ()  # common names
    hosts: tuple[str, ...] = ()  # host names or addresses that the certificate must be valid for

    def refusal(self, certificate: Any) -> str:
        """Return why `certificate` (from SSLSocket.getpeercert) is refused, or "" if it is allowed."""
        if not (self.names or self.hosts):
            return ""
        if not certificate:
            return "no certificate was presented"

        common_names = _common_names(certificate)
        if any(name in self.names for name in common_names):
            return ""
        if any(_is_named(certificate, host) for host in self.hosts):
            return ""
        shown = ", ".join(common_names) or "none"
        return f"its certificate (common name: {shown}) has none of the allowed names"


def _common_names(certificate: Any) -> list[str]:
    names = []
    for attributes in certificate.get("subject", ()):
        names += [value for attribute, value in attributes if attribute == "commonName"]
    return names


def _is_named(certificate: Any, host: str) -> bool:
    """Return whether the certificate is valid for `host`. Only subject alternative names count (RFC 6125)."""
    if certificate_address.is_ip_address(host):
        return certificate_address.is_among(host, alternative_names(certificate, "IP Address"))

    label, _, domain = host.lower().partition(".")
    matching_names = {f"{label}.{domain}", f"*.{domain}"} if domain else {label}
    return any(name.lower() in matching_names for name in alternative_names(certificate, "DNS"))


def read_revoked(file: Path) -> frozenset[int]:
    """Return the serial numbers in a CRL. Raises OSError, or ValueError if the file is not a CRL."""
    from cryptography import x509  # costs 8 MB, so only a member with a CRL imports it

    content = file.read_bytes()
    load = x509.load_pem_x509_crl if content.lstrip().startswith(PEM_BEGIN) else x509.load_der_x509_crl
    return frozenset(revoked.serial_number for revoked in load(content))


@final
class Admission:
    """Admits the connections of one listener or channel, and closes those that are no longer trusted."""

    def __init__(self, allowed: Allowed, *, checks_address: bool = False) -> None:
        """If `checks_address` is set, the caller must also check each connection with `admits_address`."""
        self._allowed = allowed
        self.checks_address = checks_address
        self._revoked_serials: frozenset[int] = frozenset()
        self._trusted_cas: frozenset[bytes] = frozenset()
        self._contexts: WeakSet[ssl.SSLContext] = WeakSet()  # the SSL contexts created since the last removal of a CA
        self._watched: list[Any] = []  # the transports that `update` checks again

    def update(self, context: ssl.SSLContext, trusted: frozenset[bytes], revoked: frozenset[int]) -> None:
        """Install a new SSL context, CAs and revocations, and close connections that are no longer trusted."""
        removed_cas = self._trusted_cas - trusted
        if removed_cas:
            self._contexts.clear()
        self._contexts.add(context)
        self._trusted_cas = trusted
        self._revoked_serials = revoked
        self.forget_closed()
        for transport in self._watched:
            if self.refusal(transport):
                transport.abort()

    def watch(self, transport: Any) -> None:
        """Track this connection, so that it is closed if its certificate later becomes untrusted."""
        if transport.get_extra_info("peercert"):
            self._watched.append(transport)

    def forget_closed(self) -> None:
        self._watched = [transport for transport in self._watched if not transport.is_closing()]

    def admits(self, transport: Any) -> bool:
        """Return whether the connection is admitted, and start watching it. Refusals are logged."""
        self.watch(transport)
        return _admit_or_log(transport, self.refusal(transport))

    async def admits_address(self, transport: Any) -> bool:
        """Return whether the certificate matches the client's address. This can take seconds."""
        host = transport.get_extra_info("peername")[0]  # the peer name is (host, port, ...)
        reason = await certificate_address.refusal(transport.get_extra_info("peercert"), host)
        return _admit_or_log(transport, reason)

    def refusal(self, transport: Any) -> str:
        """Return why a connection is refused after its handshake, or "" if it is admitted."""
        certificate = transport.get_extra_info("peercert")
        if not certificate:
            return self._allowed.refusal(certificate)

        if self._revoked_serials:
            serial_number = str(certificate["serialNumber"])
            if int(serial_number, 16) in self._revoked_serials:
                return f"its certificate {serial_number} is revoked"

        # Connections through a relay process skip the next check, because the relay checks the CA itself.
        ssl_object = transport.get_extra_info("ssl_object")
        if isinstance(ssl_object, ssl.SSLObject) and ssl_object.context not in self._contexts:
            return "a CA has been removed since its certificate was verified"
        return self._allowed.refusal(certificate)


@final
class TlsRefusals:
    """Counts refused connections. Logs each host and reason once in a while, so that a noisy host hides no other."""

    def __init__(self) -> None:
        self.count = 0
        self._logged: set[tuple[str, str]] = set()
        self._forget_at = 0.0

    def add(self, peer: Any, local: Any, reason: str) -> None:
        """`peer` and `local` are the socket addresses of the connection's two ends."""
        self.count += 1
        if time.monotonic() >= self._forget_at:
            self._forget_at = time.monotonic() + LOG_SECONDS
            self._logged.clear()
        host = peer[0] if isinstance(peer, tuple) else "local"
        if (host, reason) not in self._logged and len(self._logged) < LOG_LINES_MAX:
            self._logged.add((host, reason))
            port = local[1] if isinstance(local, tuple) else local
            log.warning("refused a connection", peer=str(peer), port=port, reason=reason, total=self.count)


TLS_REFUSALS: Final = TlsRefusals()  # of all ports of this process


def _admit_or_log(transport: Any, reason: str) -> bool:
    """Return True if there is no reason to refuse the connection. Otherwise log the refusal."""
    if reason:
        TLS_REFUSALS.add(transport.get_extra_info("peername"), transport.get_extra_info("sockname"), reason)
    return not reason
