"""Generates the self-signed certificates of --auto-tls and --peer-auto-tls."""

import datetime
import ipaddress
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvstore.common.paths import exists
from kvstore.rpc.address import host_of, host_port
from kvstore.settings.config import ServerConfig
from kvstore.settings.tls import TlsFiles

if TYPE_CHECKING:
    # The import takes 8 MB, so it is deferred until it is needed.
    from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
    from cryptography.x509 import GeneralName

ORGANISATION: Final = "kvstore"
DAYS_PER_YEAR: Final = 365


def make_certificates(config: ServerConfig) -> None:
    """Generate the certificates for --auto-tls and --peer-auto-tls, unless they exist already. Raises OSError."""
    _make_if_missing(config.client_tls, config.listen_client_urls + config.advertise_client_urls)
    _make_if_missing(config.peer_tls, config.listen_peer_urls + config.initial_advertise_peer_urls)


def _make_if_missing(files: TlsFiles | None, urls: tuple[str, ...]) -> None:
    if files is None or not files.generated_years:  # there is no TLS, or the user provides the certificate
        return
    if exists(files.cert_file) and exists(files.key_file):
        return
    hosts = {host_of(host_port(url)) for url in urls}
    _make_certificate(files, sorted(hosts))


def _make_certificate(files: TlsFiles, hosts: list[str]) -> None:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, ORGANISATION)])
    now = datetime.datetime.now(datetime.UTC)
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(minutes=5))  # allows for clock skew
        .not_valid_after(now + datetime.timedelta(days=DAYS_PER_YEAR * files.generated_years))
        .add_extension(x509.SubjectAlternativeName([alternative_name(host) for host in hosts]), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .sign(key, hashes.SHA256())
    )
    files.cert_file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    _write(files.key_file, private_pem(key))
    _write(files.cert_file, certificate.public_bytes(serialization.Encoding.PEM))


def private_pem(key: EllipticCurvePrivateKey) -> bytes:
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def alternative_name(host: str) -> GeneralName:
    from cryptography import x509

    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _write(path: Path, content: bytes) -> None:
    """Write a file that only this user can read."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(content)
