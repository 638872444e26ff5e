"""Builds the TLS configuration of a member's ports and channels, and checks and reloads its files.

`TlsFiles` holds the TLS settings of the client port or the peer port, and is None for a port without TLS. The functions
named `*_problem` return a message for the operator, or "" if there is no problem.
"""

import ssl

import structlog

from kvstore.common.redaction import shown_path
from kvstore.common.urls import is_secure, unix_path
from kvstore.rpc.address import host_port
from kvstore.rpc.certificate_files import check_authorities
from kvstore.rpc.certificate_policy import Allowed
from kvstore.rpc.tls import ChannelTls, ServerTls, TlsVersions, reload_all
from kvstore.settings.config import ServerConfig
from kvstore.settings.tls import TlsFiles
from kvstore.settings.tls_protocol import TlsProtocol


def _is_self_signed(files: TlsFiles) -> bool:
    """Return whether the member generates the certificate itself, for --auto-tls or --peer-auto-tls."""
    return files.generated_years != 0


def _versions(protocol: TlsProtocol) -> TlsVersions:
    return TlsVersions(minimum=protocol.min_version, maximum=protocol.max_version, ciphers=protocol.ciphers)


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
        of_its_address=files.of_its_address,  # whether a certificate must name the address that it connects from
        versions=_versions(files.protocol),
    )


def plain_peer_urls(config: ServerConfig) -> list[str]:
    """Return the peer listen URLs that do not use TLS.

    If none is https://, a TCP port still uses a certificate that is set, because peers may dial it with https://.
    """
    urls = config.listen_peer_urls
    secure = {host_port(url) for url in urls if is_secure(url)}
    if secure or config.peer_tls is None or all(map(unix_path, urls)):
        return [url for url in urls if host_port(url) not in secure]
    return []


def channel_tls(files: TlsFiles | None) -> ChannelTls | None:
    """Return the TLS configuration for dialing peers. Like the peer port, it checks the names in peer certificates."""
    if files is None:
        return None
    return ChannelTls(
        ca_file=files.ca_file,
        # Without a separate client certificate, the member dials with the certificate of its peer port.
        cert_file=files.dialing_cert_file or files.cert_file,
        key_file=files.dialing_key_file or files.key_file,
        crl_file=files.crl_file,
        server_name=files.server_name,
        verify=not _is_self_signed(files),  # no CA can vouch for the peers' self-signed certificates
        allowed=Allowed(names=files.allowed_names, hosts=files.allowed_hosts),
        versions=_versions(files.protocol),
        is_member=True,
    )


def tls_problem(config: ServerConfig, rpc_implementation: str) -> str:
    """Check that the RPC implementation, "native" or "grpcio", can use the TLS settings and files of both ports."""
    if problem := _port_problem(config.client_tls, rpc_implementation, flag_prefix=""):
        return problem
    return _port_problem(config.peer_tls, rpc_implementation, flag_prefix="peer-")


def _port_problem(files: TlsFiles | None, rpc_implementation: str, flag_prefix: str) -> str:
    """Check one port. Messages name its flags with `flag_prefix`, as in --cert-file and --peer-cert-file."""
    tls = server_tls(files)
    if tls is None or files is None:
        return ""

    if rpc_implementation == "grpcio":
        unsupported = tls.beyond_grpcio()  # describes the first setting that grpcio lacks, if any
        if _is_self_signed(files) and not unsupported:
            unsupported = "automatically generated certificates"
        if unsupported:
            return f"--rpc=grpcio does not support {unsupported}; remove that TLS setting, or use --rpc=native"

    if _is_self_signed(files):  # the files may not exist yet
        return ""
    return _file_problem(files, tls, flag_prefix)


def _file_problem(files: TlsFiles, tls: ServerTls, flag_prefix: str) -> str:
    """Load each of a port's files, only to find out whether that fails."""
    crl_flag = f"{flag_prefix or 'client-'}crl-file"
    paths = {
        f"{flag_prefix}cert-file": files.cert_file,
        f"{flag_prefix}key-file": files.key_file,
        f"{flag_prefix}trusted-ca-file": files.ca_file,
        "peer-client-cert-file": files.dialing_cert_file,
        "peer-client-key-file": files.dialing_key_file,
        crl_flag: files.crl_file,
    }
    for flag, path in paths.items():
        if path is None:
            continue
        try:
            path.read_bytes()
        except OSError as error:
            return f"--{flag}: {shown_path(path)} cannot be read: {error.strerror}"
    try:
        tls.context()  # parses the certificates and the key
    except ssl.SSLError as error:
        return (
            f"--{flag_prefix}cert-file, --{flag_prefix}key-file and --{flag_prefix}trusted-ca-file must be "
            f"PEM files, whose key and certificate match: {error.reason or error}"
        )
    except OSError as error:
        return f"--{flag_prefix}key-file: {error}"
    try:
        tls.revoked()  # parses the revocation list
    except ValueError as error:
        return f"--{crl_flag}: {tls.crl_file} is not a certificate revocation list: {error}"
    try:
        if files.ca_file is not None:
            check_authorities(files.ca_file, files.cert_file)
            check_authorities(files.ca_file, files.dialing_cert_file)
    except ValueError as error:
        return f"--{flag_prefix}trusted-ca-file: {error}"
    return ""


def reload_certificates(config: ServerConfig) -> None:
    """Reload the certificates on SIGHUP.

    The files are also validated here, because grpcio's ports do not read them until their next handshake.
    """
    log = structlog.get_logger("kvstore")
    if config.client_tls is None and config.peer_tls is None:
        log.info("there are no certificates to reload, and other settings need a restart", signal="SIGHUP")
        return
    reload_error = reload_all()
    problem = tls_problem(config, config.rpc) or reload_error  # prefer the message that names the flag or the file
    if problem:
        log.warning("new certificates cannot be read; keeping the previous ones", reason=problem, signal="SIGHUP")
    else:
        log.info("reloaded certificates", signal="SIGHUP", note="other settings need a restart")
