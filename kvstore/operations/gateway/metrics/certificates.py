"""The metrics of TLS: when the member's certificates expire, and how many connections it has refused."""

from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore.operations.gateway.metrics.families import Metric, counter, gauges
from kvstore.rpc.certificate_files import read_certificates
from kvstore.rpc.certificate_policy import TLS_REFUSALS
from kvstore.settings.cluster_key import ClusterKeySettings
from kvstore.settings.config import ServerConfig

if TYPE_CHECKING:
    from cryptography.x509 import Certificate


def certificate_metrics(config: ServerConfig) -> Iterable[Metric]:
    yield gauges(
        "kvstore_certificate_valid_until_seconds",
        "Expiry of the certificate in this file as a Unix time. For a CA file, that of the CA that expires first.",
        ("file",),
        valid_until(config),
    )
    yield counter(
        "kvstore_tls_refused_total", "Connections whose TLS handshake or certificate was refused.", TLS_REFUSALS.count
    )


def valid_until(config: ServerConfig) -> dict[tuple[str], float]:
    """Return the Unix time at which each certificate file expires. For a CA file, the first CA to expire counts.

    An unreadable file is omitted, because the member keeps using the certificates that it loaded earlier.
    """
    if isinstance(config.cluster_key, ClusterKeySettings):  # the member renews its certificates, which have no files
        return {}
    expiries = {}
    for files in (config.client_tls, config.peer_tls):
        if files is None:
            continue
        for path in (files.cert_file, files.dialing_cert_file, files.ca_file):
            certificates = _read_certificates(path)
            if not certificates:
                continue
            if path == files.ca_file:
                expiry = min(map(_expiry, _without_renewed(certificates)))
            else:
                expiry = _expiry(certificates[0])  # the later certificates belong to its CAs
            expiries[(str(path),)] = expiry
    return expiries


def _expiry(certificate: Certificate) -> float:
    return certificate.not_valid_after_utc.timestamp()


def _read_certificates(path: Path | None) -> list[Certificate]:
    try:
        return read_certificates(path) if path else []
    except OSError:
        return []


def _without_renewed(certificates: list[Certificate]) -> list[Certificate]:
    """Keep only the longest-lasting certificate of a CA that was renewed with the same name and key."""
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.x509 import SubjectKeyIdentifier

    newest = {}
    try:
        for certificate in sorted(certificates, key=_expiry):
            key_id = SubjectKeyIdentifier.from_public_key(certificate.public_key())
            newest[certificate.subject, key_id] = certificate
    except ValueError, UnsupportedAlgorithm:
        return certificates
    return list(newest.values())
