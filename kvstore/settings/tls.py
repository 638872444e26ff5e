"""Validates a member's TLS settings.

A user who sets a TLS flag expects it to protect a port. So a flag that would have no effect is an error, and the
message names the missing flag.
"""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.common.urls import is_secure
from kvstore.settings.listeners import CLIENT_LISTENERS, PEER_LISTENERS
from kvstore.settings.tls_protocol import TlsProtocol, tls_protocol
from kvstore.settings.values import Values

YEARS_MAX: Final = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsFiles:
    """The TLS settings of the client ports or of the peer port.

    member/tls.py builds a ServerTls and a ChannelTls from these. The settings cannot hold those objects, because
    `kvstore --help` would then have to import kvstore.rpc.
    """

    cert_file: Path
    key_file: Path
    ca_file: Path | None = None
    client_auth: bool = False  # the other end must present a certificate that is signed by ca_file
    crl_file: Path | None = None  # lists the revoked certificates, which are rejected
    allowed_names: tuple[str, ...] = ()  # if set, the certificate must have one of these common names
    allowed_hosts: tuple[str, ...] = ()  # if set, the certificate must have one of these host names
    of_its_address: bool = False  # the certificate must name the address that the other end connects from
    dialing_cert_file: Path | None = None  # presented to peers instead of cert_file
    dialing_key_file: Path | None = None
    server_name: str | None = None  # the name that a dialed peer's certificate must have, instead of its host
    generated_years: int = 0  # years for which a generated certificate is valid; 0 if the user provides one
    protocol: TlsProtocol = field(default_factory=TlsProtocol)


class Side(NamedTuple):
    """The client ports or the peer port. Each side has its own TLS flags."""

    name: str  # begins a few flags: --client-crl-file, --peer-crl-file
    prefix: str  # begins the other flags: --cert-file, --peer-cert-file
    listen_flags: tuple[str, ...]


CLIENT: Final = Side(name="client", prefix="", listen_flags=CLIENT_LISTENERS)
PEER: Final = Side(name="peer", prefix="peer-", listen_flags=PEER_LISTENERS)


class _Listener(NamedTuple):
    flag: str
    url: str


class _Certificate(NamedTuple):
    cert_file: Path
    key_file: Path
    generated_years: int = 0


class _Restrictions(NamedTuple):
    """The checks on the other end's certificate, beyond the CA's signature."""

    names: tuple[str, ...]
    hosts: tuple[str, ...]
    crl_file: Path | None


class TlsFlags:
    """The TLS flags of one side. Messages for the log are appended to `notes`."""

    def __init__(self, side: Side, values: Values, notes: list[str]) -> None:
        self._side = side
        self._values = values
        self._notes = notes

        self._cert_flag = f"{side.prefix}cert-file"
        self._key_flag = f"{side.prefix}key-file"
        self._ca_flag = f"{side.prefix}trusted-ca-file"
        self._auth_flag = f"{side.prefix}client-cert-auth"
        self._auto_flag = f"{side.prefix}auto-tls"

        self._has_ca = values.path(self._ca_flag) is not None
        self._listeners = [_Listener(flag, url) for flag in side.listen_flags for url in values.urls(flag)]
        self._secure_listeners = [listener for listener in self._listeners if is_secure(listener.url)]

    def parse(self, data_dir: Path) -> TlsFiles | None:
        """Return the TLS settings, or None if there is no certificate. Raises SettingsError."""
        # Validate first, so that a wrong flag is reported even if this side has no certificate.
        certificate = self._auto_certificate(data_dir) or self._user_certificate(self._cert_flag, self._key_flag)
        self._check_effective(has_cert=certificate is not None)
        restrictions = self._restrictions()
        protocol = tls_protocol(self._values)
        is_peer = self._side is PEER
        dialing = self._user_certificate("peer-client-cert-file", "peer-client-key-file") if is_peer else None
        if certificate is None:
            return None

        self._note_plain_urls()
        verifies_address = is_peer and self._has_ca and not self._values.boolean("peer-skip-client-san-verification")
        return TlsFiles(
            cert_file=certificate.cert_file,
            key_file=certificate.key_file,
            ca_file=self._values.path(self._ca_flag),
            client_auth=self._has_ca,
            crl_file=restrictions.crl_file,
            allowed_names=restrictions.names,
            allowed_hosts=restrictions.hosts,
            of_its_address=verifies_address,
            dialing_cert_file=dialing.cert_file if dialing else None,
            dialing_key_file=dialing.key_file if dialing else None,
            generated_years=certificate.generated_years,
            protocol=protocol,
        )

    def _auto_certificate(self, data_dir: Path) -> _Certificate | None:
        """Return the self-signed certificate that --auto-tls will generate, if any."""
        years = self._values.integer("self-signed-cert-validity", low=1, high=YEARS_MAX)
        if not self._values.boolean(self._auto_flag):
            return None
        if self._values.path(self._cert_flag) is not None:
            self._notes.append(f"--{self._auto_flag} has no effect: --{self._cert_flag} is given")
            return None

        self._check_auto_tls()
        folder = data_dir / "fixtures" / self._side.name  # as in etcd
        return _Certificate(folder / "cert.pem", folder / "key.pem", years)

    def _check_auto_tls(self) -> None:
        values = self._values
        if self._has_ca or values.boolean(self._auth_flag):
            flag = self._ca_flag if self._has_ca else self._auth_flag
            raise values.error(self._auto_flag, f"conflicts with --{flag}: a self-signed certificate has no CA")
        if not self._secure_listeners:
            raise values.error(self._auto_flag, f"no URL of --listen-{self._side.name}-urls is https://")

    def _user_certificate(self, cert_flag: str, key_flag: str) -> _Certificate | None:
        cert = self._values.path(cert_flag)
        key = self._values.path(key_flag)
        if cert and key:
            return _Certificate(cert, key)
        if cert:
            raise self._values.error(cert_flag, f"--{key_flag} is also required")
        if key:
            raise self._values.error(key_flag, f"--{cert_flag} is also required")
        return None

    def _check_effective(self, *, has_cert: bool) -> None:
        """Raise SettingsError if a flag or an https:// URL would have no effect without another flag."""
        requires_auth = self._values.boolean(self._auth_flag)
        if requires_auth and not self._has_ca:
            raise self._values.error(
                self._auth_flag, f"--{self._ca_flag} is also required, to name the CA that signs accepted certificates"
            )
        if self._secure_listeners and not has_cert:
            flag, url = self._secure_listeners[0]
            raise self._values.error(flag, f"{url}: https:// needs --{self._cert_flag} and --{self._key_flag}")
        if self._has_ca and not self._secure_listeners:
            flag, url = self._listeners[0]
            raise self._values.error(
                self._auth_flag if requires_auth else self._ca_flag,
                f"certificates are not checked at {url}: give --{flag} an https:// URL, or omit this flag",
            )

    def _restrictions(self) -> _Restrictions:
        names_flag = f"{self._side.name}-cert-allowed-cn"
        hosts_flag = f"{self._side.name}-cert-allowed-hostname"
        crl_flag = f"{self._side.name}-crl-file"

        names = self._values.listed(names_flag)
        hosts = self._values.listed(hosts_flag)
        crl = self._values.path(crl_flag)
        for flag, value in ((names_flag, names), (hosts_flag, hosts), (crl_flag, crl)):
            if value and not self._has_ca:
                raise self._values.error(
                    flag, f"--{self._ca_flag} is also required: without it, certificates are not checked"
                )
        if names and hosts:
            raise self._values.error(names_flag, f"conflicts with --{hosts_flag}: set only one of them")
        return _Restrictions(names, hosts, crl)

    def _note_plain_urls(self) -> None:
        """Add a note for each URL that lacks TLS although a certificate is set. As in etcd, this is allowed."""
        for flag, url in self._listeners:
            # The metrics port exists for probes and scrapers without a certificate, so it usually has no TLS.
            if is_secure(url) or flag == "listen-metrics-urls":
                continue
            if self._side is PEER and url.startswith("http://") and not self._secure_listeners:
                note = f"--{flag}: {url} uses TLS because of --peer-cert-file, so its peers need an https:// URL for it"
            else:
                note = f"--{flag}: {url} does not use TLS, so --{self._cert_flag} has no effect there"
            self._notes.append(note)
