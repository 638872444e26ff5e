"""Builds the TLS configuration of a member's ports and channels, and checks and reloads its files."""

import ssl

import structlog

from kvstore.common.urls import unix_path
from kvstore.rpc.certificate_policy import Allowed
from kvstore.rpc.tls import ChannelTls, ServerTls, TlsVersions, reload_all
from kvstore.settings.config import ServerConfig
from kvstore.settings.tls import TlsFiles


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
    if all(map(unix_path, config.listen_peer_urls)):
        return None
    return server_tls(config.peer_tls)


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
    return _port_problem(config.client_tls, "", front) or _port_problem(config.peer_tls, "peer-", front)


def _port_problem(files: TlsFiles | None, prefix: str, front: str) -> str:
    tls = server_tls(files)
    if tls is None or files is None:
        return ""

    if front == "grpcio":
        unsupported = tls.beyond_grpcio()
        if files.generated_years and not unsupported:
            unsupported = "automatically generated certificates"
        if unsupported:
            return f"--rpc=grpcio does not support {unsupported}; remove that TLS setting, or use --rpc=native"

    if files.generated_years:  # the files may not exist yet
        return ""
    return _file_problem(tls, prefix)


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
    problem = tls_problem(config, config.rpc) or error
    if problem:
        log.warning("new certificates cannot be read; keeping the previous ones", reason=problem, signal="SIGHUP")
    else:
        log.info("reloaded certificates", signal="SIGHUP", note="other settings need a restart")
