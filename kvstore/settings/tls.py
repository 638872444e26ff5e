"""Validates a member's TLS settings.

A user who sets a TLS flag expects it to protect a port. So a flag that would have no effect is an error, and the
message names the missing flag.
"""

import ssl
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.common.urls import is_secure
from kvstore.settings.ciphers import openssl_names
from kvstore.settings.values import Values

VERSIONS: Final = {"TLS1.2": ssl.TLSVersion.TLSv1_2, "TLS1.3": ssl.TLSVersion.TLSv1_3}
YEARS_MAX: Final = 100
# Where --auto-tls writes its certificates in the data directory, by flag prefix, as in etcd.
GENERATED: Final = {"": "fixtures/client", "peer-": "fixtures/peer"}


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsFiles:
    """The TLS settings of the client ports or of the peer port.

    member/tls.py builds a ServerTls and a ChannelTls from these. The settings cannot hold those objects, because
    `kvstore --help` would then have to import kvstore.rpc.
    """

    cert_file: Path
    key_file: Path
    ca_file: Path | None = None
    client_auth: bool = False  # the other side must present a certificate that is signed by ca_file
    crl_file: Path | None = None  # lists the revoked certificates, which are rejected
    allowed_names: tuple[str, ...] = ()  # if set, the certificate must have one of these common names
    allowed_hosts: tuple[str, ...] = ()  # if set, the certificate must have one of these host names
    of_its_address: bool = False  # the certificate must name the address that the other side connects from
    dialing_cert_file: Path | None = None  # presented to peers instead of cert_file
    dialing_key_file: Path | None = None
    generated_years: int = 0  # years for which a generated certificate is valid; 0 if the user provides one
    minimum: ssl.TLSVersion = ssl.TLSVersion.TLSv1_2
    maximum: ssl.TLSVersion = ssl.TLSVersion.MAXIMUM_SUPPORTED
    ciphers: tuple[str, ...] = ()  # OpenSSL's names of the TLS 1.2 cipher suites


class _Listener(NamedTuple):
    flag: str
    url: str


def tls_files(
    values: Values, prefix: str, listeners: tuple[str, ...], data_dir: Path, notes: list[str]
) -> TlsFiles | None:
    """Return the TLS settings, or None if there is no certificate. Raises SettingsError.

    `prefix` begins the names of the flags: "" for the client ports, or "peer-". `listeners` are the flags that hold the
    URLs of those ports. Messages for the log are appended to `notes`.
    """
    is_peer = prefix == "peer-"
    ports = [_Listener(flag, url) for flag in listeners for url in values.urls(flag)]
    has_secure = any(is_secure(port.url) for port in ports)

    years = _generated_years(values, prefix, has_secure=has_secure, notes=notes)
    is_generated = years > 0
    if not is_generated:
        cert, key = _cert_and_key(values, f"{prefix}cert-file", f"{prefix}key-file")
    else:
        cert = data_dir / GENERATED[prefix] / "cert.pem"
        key = data_dir / GENERATED[prefix] / "key.pem"
    _check_effective(values, prefix, ports, has_cert=cert is not None)

    ca_flag = f"{prefix}trusted-ca-file"
    ca = values.path(ca_flag)
    names, hosts, crl = _certificate_restrictions(values, prefix, ca_flag, has_ca=ca is not None)
    minimum, maximum, ciphers = _versions_and_ciphers(values)
    dialing_cert = dialing_key = None
    if is_peer:
        dialing_cert, dialing_key = _cert_and_key(values, "peer-client-cert-file", "peer-client-key-file")
    if cert is None or key is None:
        return None

    # The metrics port exists for probes and scrapers without a certificate, so it usually has no TLS.
    plain_ports = [port for port in ports if not is_secure(port.url) and port.flag != "listen-metrics-urls"]
    notes += [_plain_url_note(port, prefix) for port in plain_ports]
    verifies_peers = is_peer and ca is not None
    return TlsFiles(
        cert_file=cert,
        key_file=key,
        ca_file=ca,
        client_auth=ca is not None,
        crl_file=crl,
        allowed_names=names,
        allowed_hosts=hosts,
        of_its_address=verifies_peers and not values.boolean("peer-skip-client-san-verification"),
        dialing_cert_file=dialing_cert,
        dialing_key_file=dialing_key,
        generated_years=years,
        minimum=minimum,
        maximum=maximum,
        ciphers=ciphers,
    )


def _check_effective(values: Values, prefix: str, ports: list[_Listener], *, has_cert: bool) -> None:
    """Raise SettingsError if a flag or an https:// URL would have no effect without another flag."""
    ca_flag = f"{prefix}trusted-ca-file"
    auth_flag = f"{prefix}client-cert-auth"
    has_ca = values.path(ca_flag) is not None
    secure_ports = [port for port in ports if is_secure(port.url)]

    if values.boolean(auth_flag) and not has_ca:
        raise values.error(auth_flag, f"--{ca_flag} is also required, to name the CA that signs accepted certificates")
    if secure_ports and not has_cert:
        flag, url = secure_ports[0]
        raise values.error(flag, f"{url}: https:// needs --{prefix}cert-file and --{prefix}key-file")
    if has_ca and not secure_ports:
        flag, url = ports[0]
        raise values.error(
            auth_flag if values.boolean(auth_flag) else ca_flag,
            f"certificates are not checked at {url}: give --{flag} an https:// URL, or omit this flag",
        )


def _plain_url_note(port: _Listener, prefix: str) -> str:
    """Return the log message for a URL that lacks TLS although a certificate is set. As in etcd, this is allowed."""
    flag, url = port
    if prefix == "peer-" and url.startswith("http://"):
        return f"--{flag}: {url} uses TLS because of --peer-cert-file, so its peers need an https:// URL for it"
    return f"--{flag}: {url} does not use TLS, so --{prefix}cert-file has no effect there"


def _cert_and_key(values: Values, cert_flag: str, key_flag: str) -> tuple[Path | None, Path | None]:
    cert = values.path(cert_flag)
    key = values.path(key_flag)
    if cert and not key:
        raise values.error(cert_flag, f"--{key_flag} is also required")
    if key and not cert:
        raise values.error(key_flag, f"--{cert_flag} is also required")
    return cert, key


def _generated_years(values: Values, prefix: str, *, has_secure: bool, notes: list[str]) -> int:
    """Validate --auto-tls. Return the years for which its certificate is valid, or 0 if none is generated."""
    flag = f"{prefix}auto-tls"
    years = values.integer("self-signed-cert-validity", 1, YEARS_MAX)
    if not values.boolean(flag):
        return 0
    if values.path(f"{prefix}cert-file") is not None:
        notes.append(f"--{flag} has no effect: --{prefix}cert-file is given")
        return 0
    for other in ("trusted-ca-file", "client-cert-auth"):
        if values.text(prefix + other) not in ("", "false"):
            raise values.error(flag, f"conflicts with --{prefix}{other}: a self-signed certificate has no CA")
    if not has_secure:
        side = prefix or "client-"
        raise values.error(flag, f"no URL of --listen-{side}urls is https://")
    return years


def _certificate_restrictions(
    values: Values, prefix: str, ca_flag: str, *, has_ca: bool
) -> tuple[tuple[str, ...], tuple[str, ...], Path | None]:
    """Return the extra checks on a signed certificate: allowed common names, allowed host names, and the CRL."""
    # Most TLS flags of the client ports have no prefix, but these three begin with "client-".
    side = prefix or "client-"
    names_flag = f"{side}cert-allowed-cn"
    hosts_flag = f"{side}cert-allowed-hostname"
    crl_flag = f"{side}crl-file"

    names = values.listed(names_flag)
    hosts = values.listed(hosts_flag)
    crl = values.path(crl_flag)
    for flag, value in ((names_flag, names), (hosts_flag, hosts), (crl_flag, crl)):
        if value and not has_ca:
            raise values.error(flag, f"--{ca_flag} is also required: without it, certificates are not checked")
    if names and hosts:
        raise values.error(names_flag, f"conflicts with --{hosts_flag}: set only one of them")
    return names, hosts, crl


def _versions_and_ciphers(values: Values) -> tuple[ssl.TLSVersion, ssl.TLSVersion, tuple[str, ...]]:
    """Return the minimum and maximum TLS versions, and the TLS 1.2 cipher suites."""
    oldest = values.text("tls-min-version") or "TLS1.2"
    newest = values.text("tls-max-version")
    for flag, version in (("tls-min-version", oldest), ("tls-max-version", newest)):
        if version and version not in VERSIONS:
            raise values.error(flag, f"{version!r} is not one of {', '.join(VERSIONS)}")
    minimum = VERSIONS[oldest]
    maximum = VERSIONS.get(newest, ssl.TLSVersion.MAXIMUM_SUPPORTED)
    if newest and maximum < minimum:
        raise values.error("tls-max-version", f"{newest} is below --tls-min-version={oldest}")
    return minimum, maximum, _ciphers(values, oldest)


def _ciphers(values: Values, oldest: str) -> tuple[str, ...]:
    suites = values.listed("cipher-suites")
    if not suites:
        return ()

    try:
        ciphers = openssl_names(suites)
    except ValueError as error:
        raise values.error("cipher-suites", f"{str(error)!r} is not a supported cipher suite") from None
    if oldest == "TLS1.3":
        raise values.error("cipher-suites", "TLS1.3 cipher suites are not configurable; omit this flag")
    if not ciphers:
        raise values.error(
            "cipher-suites", "the list has no TLS1.2 suite; to allow only TLS1.3, set --tls-min-version=TLS1.3"
        )
    return ciphers
