"""Certificates for tests: a trusted CA, the certificates that it signed, and a second, untrusted CA.

    certificates.ca                          # trusted by servers and clients
    certificates.server.cert, .server.key    # for 127.0.0.1, ::1 and localhost; also valid for clients
    certificates.client.cert, .client.key
    certificates.other_ca, certificates.other
    certificates.renew_server()              # writes a new certificate to the same files

All keys are EC keys, so creating a set takes milliseconds. The fixture `certificates` (tests/conftest.py) creates one
set per session.
"""

import datetime
import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from kvstore.cli.key import create, credentials

VALID = datetime.timedelta(days=30)
NAMES = [
    x509.DNSName("localhost"),
    x509.IPAddress(ipaddress.ip_address("127.0.0.1")),
    x509.IPAddress(ipaddress.ip_address("::1")),
]


@dataclass(frozen=True)
class Pair:
    """The PEM files of a certificate and its private key."""

    cert: Path
    key: Path

    @property
    def serial(self) -> int:
        """The serial number of the certificate that the file holds at this moment."""
        return serial_of(self.cert.read_text())


def serial_of(pem: str) -> int:
    return x509.load_pem_x509_certificate(pem.encode()).serial_number


class Authority:
    """A CA, self-signed unless it has a parent. `path` is its certificate."""

    def __init__(self, folder: Path, name: str, parent: Authority | None = None) -> None:
        self._folder = folder
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _name(name)
        self.path = folder / f"{name}.pem"
        issuer = parent or self
        authority = (
            _builder(self._name, issuer._name, self._key.public_key())
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .sign(issuer._key, hashes.SHA256())
        )
        self.path.write_bytes(_pem(authority))

    def sign(
        self, name: str, file: str = "", names: Sequence[x509.GeneralName] = NAMES, organization: str = ""
    ) -> Pair:
        """Issue a certificate that is valid for both server and client authentication.

        `name` and `organization` form its subject. `names` are its subject alternative names, by default the loopback
        names. `file` is the stem of the file names, by default `name`. The certificate is written after the key, so a
        process that waits for the certificate to change finds both.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _builder(_name(name, organization), self._name, key.public_key()).add_extension(
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False
        )
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        certificate = builder.sign(self._key, hashes.SHA256())
        pair = Pair(self._folder / f"{file or name}.crt", self._folder / f"{file or name}.key")
        private = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        _replace(pair.key, private)
        _replace(pair.cert, _pem(certificate))
        return pair

    def revoke(self, pairs: tuple[Pair, ...]) -> Path:
        """Write a revocation list of exactly these certificates, replacing the previous list, and return its path."""
        now = datetime.datetime.now(datetime.UTC)
        builder = x509.CertificateRevocationListBuilder().issuer_name(self._name).last_update(now)
        builder = builder.next_update(now + VALID)
        for pair in pairs:
            one = x509.RevokedCertificateBuilder().serial_number(pair.serial).revocation_date(now).build()
            builder = builder.add_revoked_certificate(one)
        path = self.path.with_suffix(".crl")
        _replace(path, builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
        return path


class Certificates:
    def __init__(self, folder: Path) -> None:
        self.authority = Authority(folder, "ca")
        self.other_authority = Authority(folder, "other-ca")
        self.ca = self.authority.path
        self.other_ca = self.other_authority.path
        self.server = self.authority.sign("server")
        self.client = self.authority.sign("client")
        self.other = self.other_authority.sign("other")

    def revoke(self, *pairs: Pair) -> Path:
        """Write the CA's revocation list and return its path. Use this only on a set that no other test shares."""
        return self.authority.revoke(pairs)

    def renew_server(self) -> None:
        """Replace the server certificate on disk. Use this only on a set that no other test shares."""
        self.authority.sign("server")

    def member_flags(self) -> list[str]:
        return tls_flags(self, self.server)


class KeyFiles:
    """A new cluster key with root's credentials. A cluster takes it in place of `Certificates`."""

    def __init__(self, folder: Path, name: str = "cluster") -> None:
        self.key = folder / f"{name}.key"
        create(self.key)
        self.root = self.credentials("root")
        self.ca = self.root / "ca.crt"
        self.client = Pair(self.root / "tls.crt", self.root / "tls.key")

    def credentials(self, user: str) -> Path:
        """Write the user's credentials by what the key file holds now, and return their folder."""
        folder = self.key.with_suffix(f".{user}")
        credentials(self.key, user, folder)
        return folder

    def member_flags(self) -> list[str]:
        return [f"--cluster-key={self.key}"]


def tls_flags(tls: Certificates, pair: Pair) -> list[str]:
    """Return the flags of a member that presents `pair` and requires certificates signed by the CA."""
    return [
        flag
        for prefix in ("", "peer-")
        for flag in (
            f"--{prefix}cert-file={pair.cert}",
            f"--{prefix}key-file={pair.key}",
            f"--{prefix}trusted-ca-file={tls.ca}",
            f"--{prefix}client-cert-auth",
        )
    ]


def _name(text: str, organization: str = "") -> x509.Name:
    beside = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, organization)] if organization else []
    return x509.Name([*beside, x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _builder(subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(hours=1))
        .not_valid_after(now + VALID)
    )


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _replace(path: Path, content: bytes) -> None:
    """Replace the file atomically, so that a reader sees either the old or the new content."""
    beside = path.with_suffix(".new")
    beside.write_bytes(content)
    beside.replace(path)
