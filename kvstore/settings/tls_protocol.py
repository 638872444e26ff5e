"""Validates --tls-min-version, --tls-max-version and --cipher-suites, which apply to all of a member's ports."""

import ssl
from dataclasses import dataclass
from typing import Final

from kvstore.settings.ciphers import openssl_names
from kvstore.settings.values import Values

VERSIONS: Final = {"TLS1.2": ssl.TLSVersion.TLSv1_2, "TLS1.3": ssl.TLSVersion.TLSv1_3}


@dataclass(frozen=True, slots=True)
class TlsProtocol:
    min_version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_2
    max_version: ssl.TLSVersion = ssl.TLSVersion.MAXIMUM_SUPPORTED
    ciphers: tuple[str, ...] = ()  # OpenSSL's names of the TLS 1.2 cipher suites


def tls_protocol(values: Values) -> TlsProtocol:
    """Return the TLS versions and cipher suites that the member accepts. Raises SettingsError."""
    min_name = values.text("tls-min-version") or "TLS1.2"
    max_name = values.text("tls-max-version")
    for flag, version in (("tls-min-version", min_name), ("tls-max-version", max_name)):
        if version and version not in VERSIONS:
            raise values.error(flag, f"{version!r} is not one of {', '.join(VERSIONS)}")

    min_version = VERSIONS[min_name]
    max_version = VERSIONS.get(max_name, ssl.TLSVersion.MAXIMUM_SUPPORTED)
    if max_name and max_version < min_version:
        raise values.error("tls-max-version", f"{max_name} is below --tls-min-version={min_name}")
    return TlsProtocol(min_version, max_version, _ciphers(values, min_version))


def _ciphers(values: Values, min_version: ssl.TLSVersion) -> tuple[str, ...]:
    suites = values.listed("cipher-suites")
    if not suites:
        return ()

    try:
        ciphers = openssl_names(suites)
    except ValueError as error:
        raise values.error("cipher-suites", f"{str(error)!r} is not a supported cipher suite") from None
    if min_version == ssl.TLSVersion.TLSv1_3:
        raise values.error("cipher-suites", "TLS1.3 cipher suites are not configurable; omit this flag")
    if not ciphers:
        raise values.error(
            "cipher-suites", "the list has no TLS1.2 suite; to allow only TLS1.3, set --tls-min-version=TLS1.3"
        )
    return ciphers
