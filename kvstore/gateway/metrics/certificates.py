"""Reads the expiry times of a member's certificates for /metrics."""

from pathlib import Path

from kvstore.settings.config import ServerConfig


def valid_until(config: ServerConfig) -> dict[tuple[str], float]:
    """Return a Unix time for each file: when the member's certificate expires, or the last one in a CA file.

    An unreadable file is omitted, because the member keeps using the certificates that it loaded earlier.
    """
    found = {}
    for files in (config.client_tls, config.peer_tls):
        if files is None:
            continue
        for path in (files.cert_file, files.dialing_cert_file, files.ca_file):
            if path is not None and (times := _expiry_times(path)):
                found[(str(path),)] = max(times) if path == files.ca_file else times[0]
    return found


def _expiry_times(path: Path) -> list[float]:
    from cryptography import x509  # takes 8 MB, which only a member with certificates needs

    try:
        certificates = x509.load_pem_x509_certificates(path.read_bytes())
    except (OSError, ValueError):
        return []
    return [one.not_valid_after_utc.timestamp() for one in certificates]
