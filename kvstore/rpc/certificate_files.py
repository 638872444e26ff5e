"""A member's checks of its certificate files: their dates, and whether their CAs can be told apart.

`cryptography` is imported late, because it takes 8 MB and the client package does not have it.
"""

from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, final

from kvstore.rpc.lazy_log import LazyLogger

if TYPE_CHECKING:
    from cryptography.x509 import Certificate, ExtensionType

log = LazyLogger(__name__)


def read_certificates(file: Path) -> list[Certificate]:
    """Return none if they cannot be parsed: OpenSSL decides whether a file is usable. Raises OSError."""
    from cryptography import x509

    try:
        return x509.load_pem_x509_certificates(file.read_bytes())
    except ValueError, x509.InvalidVersion:
        return []


def check_authorities(ca_file: Path, cert_file: Path | None) -> None:
    """Raise ValueError if two CAs have one name, and either they or the member's certificate lack key identifiers.

    OpenSSL then tries only the first of them, and refuses all certificates of the other.
    """
    from cryptography import x509

    own = read_certificates(cert_file)[:1] if cert_file else []
    first_by_name: dict[x509.Name, Certificate] = {}
    for authority in read_certificates(ca_file):
        first = first_by_name.setdefault(authority.subject, authority)
        if first is authority or first.public_key() == authority.public_key():  # a renewed CA is the same CA
            continue
        have_ids = all(_has(one, x509.SubjectKeyIdentifier) for one in (first, authority))
        name_their_ca = all(_has(one, x509.AuthorityKeyIdentifier) for one in own if one.issuer == first.subject)
        if not (have_ids and name_their_ca):
            raise ValueError(
                f"{ca_file} has two CAs with the same name, {first.subject.rfc4514_string()}, and only the first would "
                "work. Give the new CA another name, or give both CAs and their certificates key identifiers"
            )


def _has(certificate: Certificate, kind: type[ExtensionType]) -> bool:
    return any(isinstance(extension.value, kind) for extension in certificate.extensions)


@final
class Expiry:
    """The dates of the certificate that a member has loaded from a file."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._loaded: Certificate | None = None

    def update(self) -> None:
        """Note the file's certificate. Raises OSError, or ValueError if an invalid one would replace a valid one."""
        certificate = next(iter(read_certificates(self._file)), None)
        has_valid_one = self._loaded is not None and not self._problem(self._loaded)
        if has_valid_one and certificate and (problem := self._problem(certificate)):
            raise ValueError(problem)
        self._loaded = certificate
        self.warn_if_passed()

    def warn_if_passed(self) -> None:
        if self._loaded is not None and self._loaded.not_valid_after_utc < datetime.now(UTC):
            _warn_once(self._file, self._loaded.not_valid_after_utc)

    def _problem(self, certificate: Certificate) -> str:
        """Return why the certificate is not valid now, or ""."""
        now = datetime.now(UTC)
        if now < certificate.not_valid_before_utc:
            return f"the certificate {self._file} is not valid until {certificate.not_valid_before_utc}"
        if certificate.not_valid_after_utc < now:
            return f"the certificate {self._file} expired at {certificate.not_valid_after_utc}"
        return ""


@cache
def _warn_once(file: Path, valid_until: datetime) -> None:
    log.warning("this member's certificate has expired; renew it", certificate=str(file), expired=str(valid_until))
