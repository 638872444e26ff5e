"""The cluster key: a file with a CA's certificate and private key, and the certificates that this CA issues.

While a key is being replaced, the file holds several, one after the other. The first signs, and all are trusted.

Every certificate is valid from 1970 on, so that no clock can be too far behind for it.
"""

import os
import secrets
import stat
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple, final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvstore.common.redaction import shown_path
from kvstore.member.self_signed import alternative_name, private_pem

BEGINNING: Final = datetime(1970, 1, 1, tzinfo=UTC)
FOREVER: Final = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # RFC 5280's date for "does not expire"
CA_NAME: Final = "kvstore cluster key"
SERVER: Final = ExtendedKeyUsageOID.SERVER_AUTH
CLIENT: Final = ExtendedKeyUsageOID.CLIENT_AUTH


class KeyFileError(Exception):
    """A file is not usable as a cluster key. The message names the file, and never quotes it."""


class Issued(NamedTuple):
    """A certificate and its private key, in PEM format."""

    certificate: bytes
    key: bytes


def new_cluster_key() -> bytes:
    """Return the content of a new key file."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _name(f"{CA_NAME} {secrets.token_hex(4)}")  # TLS libraries tell trusted CAs apart by their names
    certificate = _builder(name, key, FOREVER, is_ca=True).issuer_name(name).sign(key, hashes.SHA256())
    return certificate.public_bytes(Encoding.PEM) + private_pem(key)


@final
class ClusterKey:
    def __init__(self, path: Path) -> None:
        """Read the file. Raises KeyFileError."""
        content = _read_private_file(path)
        not_a_key = KeyFileError(f"{path} is not a cluster key; `kvstore key create` writes one")
        try:
            key = load_pem_private_key(content, password=None)
            authorities = x509.load_pem_x509_certificates(content)
        except ValueError, TypeError, UnsupportedAlgorithm:
            raise not_a_key from None
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != authorities[0].public_key():
            raise not_a_key
        # Any other CA may have signed certificates that would pass for a member's or for root's.
        if not all(authority.subject.rfc4514_string().startswith(f"CN={CA_NAME} ") for authority in authorities):
            raise not_a_key

        self._key = key
        self._issuer = authorities[0].subject
        self.names = [authority.subject.rfc4514_string().split()[-1] for authority in authorities]  # not secret
        self.trusted = b"".join(authority.public_bytes(Encoding.PEM) for authority in authorities)

    def issue(
        self, name: str, until: datetime, usages: Iterable[x509.ObjectIdentifier], hosts: Sequence[str] = ()
    ) -> Issued:
        """Issue a certificate with a new private key. Raises ValueError if no certificate can hold a name or a host."""
        key = ec.generate_private_key(ec.SECP256R1())
        builder = (
            _builder(_name(name), key, until, is_ca=False)
            .issuer_name(self._issuer)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        )
        if hosts:
            builder = builder.add_extension(x509.SubjectAlternativeName(map(alternative_name, hosts)), critical=False)
        return Issued(builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.PEM), private_pem(key))


def _read_private_file(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            if os.fstat(file.fileno()).st_mode & (stat.S_IROTH | stat.S_IWOTH):
                raise KeyFileError(f"{path} is open to every user of this machine; run `chmod o-rw {path}`")
            return file.read()
    except OSError as error:
        raise KeyFileError(f"{shown_path(path)} cannot be read: {error.strerror}") from None


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _builder(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, until: datetime, *, is_ca: bool
) -> x509.CertificateBuilder:
    """Begin a certificate with the extensions that strict verifiers, such as Python's, require."""
    usage = x509.KeyUsage(
        digital_signature=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(BEGINNING)
        .not_valid_after(until)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
