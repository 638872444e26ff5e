"""Builds the TLS configuration of a member's ports and channels, checks its files, and generates certificates."""

import datetime
import ipaddress
import os
import ssl
from pathlib import Path
from typing import TYPE_CHECKING, Final

import structlog

from kvstore.common.urls import unix_path
from kvstore.rpc.address import host_of, host_port
from kvstore.rpc.certificate_policy import Allowed
from kvstore.rpc.tls import ChannelTls, ServerTls, TlsVersions, reload_all
from kvstore.settings.config import ServerConfig
from kvstore.settings.tls import TlsFiles

if TYPE_CHECKING:
    from cryptography.x509 import GeneralName  # the import takes 8 MB, so it is deferred until it is needed

ORGANISATION: Final = "kvstore"
DAYS_PER_YEAR: Final = 365


def server_tls(files: TlsFiles | None) -> ServerTls | None:
    if files is None:
        return None
    return ServerTls(
        cert_file=files.cert_file,
        key_file=files.key_file,
        client_ca_file=files.ca_file,
        client_auth=files.client_auth,
        crl_file=files.crl_file,
        allowed=Allowed(names=files.allowed_names, hosts=files.allowed_hosts),
        of_its_address=files.of_its_address,
        versions=TlsVersions(minimum=files.minimum, maximum=files.maximum, ciphers=files.ciphers),
    )


def peer_port_tls(config: ServerConfig) -> ServerTls | None:
    """Return the TLS configuration of the peer port.

    With a certificate, a TCP port uses TLS even if its listen URL is http://, because peers may dial it with https://.
    """
    return None if all(map(unix_path, config.listen_peer_urls)) else server_tls(config.peer_tls)


def channel_tls(files: TlsFiles | None) -> ChannelTls | None:
    """Return the TLS configuration for dialing peers. Like the peer port, it checks the names in peer certificates."""
    if files is None:
        return None
    return ChannelTls(
        ca_file=files.ca_file,
        cert_file=files.dialing_cert_file or files.cert_file,
        key_file=files.dialing_key_file or files.key_file,
        crl_file=files.crl_file,
        verify=not files.generated_years,
        allowed=Allowed(names=files.allowed_names, hosts=files.allowed_hosts),
        versions=TlsVersions(minimum=files.minimum, maximum=files.maximum, ciphers=files.ciphers),
    )


def tls_problem(config: ServerConfig, front: str) -> str:
    """Return the reason why the RPC implementation `front` cannot use the TLS settings, or "" if it can."""
    for prefix, files in (("", config.client_tls), ("peer-", config.peer_tls)):
        tls = server_tls(files)
        if tls is None or files is None:
            continue
        beyond = tls.beyond_grpcio() or ("automatically generated certificates" if files.generated_years else "")
        if front == "grpcio" and beyond:
            return f"--rpc=grpcio does not support {beyond}; remove that TLS setting, or use --rpc=native"
        problem = _file_problem(tls, prefix) if not files.generated_years else ""
        if problem:
            return problem
    return ""


def _file_problem(tls: ServerTls, prefix: str) -> str:
    for path in tls.files():
        try:
            path.read_bytes()
        except OSError as error:
            return f"TLS file {path} cannot be read: {error.strerror}"
    try:
        tls.context()
    except ssl.SSLError as error:
        return (
            f"--{prefix}cert-file, --{prefix}key-file and --{prefix}trusted-ca-file must be PEM files, whose "
            f"key and certificate match: {error.reason or error}"
        )
    try:
        tls.revoked()
    except ValueError as error:
        return f"--{prefix or 'client-'}crl-file: {tls.crl_file} is not a certificate revocation list: {error}"
    return ""


def reload_certificates(config: ServerConfig) -> None:
    """Reload the certificates on SIGHUP.

    The files are also validated here, because grpcio's ports do not read them until their next handshake.
    """
    log = structlog.get_logger("kvstore")
    if config.client_tls is None and config.peer_tls is None:
        log.info("there are no certificates to reload, and other settings need a restart", signal="SIGHUP")
        return
    error = reload_all()
    if problem := tls_problem(config, config.rpc) or error:
        log.warning("new certificates cannot be read; keeping the previous ones", reason=problem, signal="SIGHUP")
    else:
        log.info("reloaded certificates", signal="SIGHUP", note="other settings need a restart")


def make_certificates(config: ServerConfig) -> None:
    """Generate the certificates for --auto-tls and --peer-auto-tls, unless they exist already. Raises OSError."""
    for files, urls in (
        (config.client_tls, (*config.listen_client_urls, *config.advertise_client_urls)),
        (config.peer_tls, (*config.listen_peer_urls, *config.initial_advertise_peer_urls)),
    ):
        if files is not None and files.generated_years and not (files.cert_file.exists() and files.key_file.exists()):
            _make_certificate(files, sorted({host_of(host_port(url)) for url in urls}))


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
        .not_valid_before(now - datetime.timedelta(minutes=5))
        .not_valid_after(now + datetime.timedelta(days=DAYS_PER_YEAR * files.generated_years))
        .add_extension(x509.SubjectAlternativeName([_alternative(host) for host in hosts]), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .sign(key, hashes.SHA256())
    )
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    files.cert_file.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    _write(files.key_file, private)
    _write(files.cert_file, certificate.public_bytes(serialization.Encoding.PEM))


def _alternative(host: str) -> "GeneralName":
    from cryptography import x509

    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _write(path: Path, content: bytes) -> None:
    """Write a file that only this user can read."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(content)
