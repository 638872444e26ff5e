"""The soak test's cluster key: members that renew their certificates within the run, and the credentials of a user."""

import asyncio
import ssl
import sys
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from bench.clusters import Members
from tests.support.certificates import serial_of

# No setting shortens the lifetime of 90 days, so the member's program replaces the constant.
SHORT_LIFETIME: Final = """
from kvstore.cli.main import main
from kvstore.member import own_certificates
own_certificates.LIFETIME_SECONDS = {seconds}
main()
"""
HANDSHAKE_SECONDS: Final = 30.0


def member_program(lifetime_seconds: float) -> list[str]:
    """Return the command of a member that renews its certificate after each third of this lifetime."""
    return [sys.executable, "-c", SHORT_LIFETIME.format(seconds=lifetime_seconds), "serve"]


def url_of(members: Members, credentials: Path) -> str:
    """Return the URL with which a Python client logs in by the certificate in this folder."""
    return f"kvstores://{','.join(urlsplit(url).netloc for url in members.urls)}?credentials={credentials}"


def context_of(credentials: Path) -> ssl.SSLContext:
    """Return the TLS context with which the load generator logs in by the certificate in this folder."""
    context = ssl.create_default_context(cafile=credentials / "ca.crt")
    context.load_cert_chain(credentials / "tls.crt", credentials / "tls.key")
    context.set_alpn_protocols(["h2"])
    return context


class Renewals:
    """Observes the certificates that the members present to new connections."""

    def __init__(self, members: Members) -> None:
        self._ca = members.certificates.ca
        self._serials: dict[str, set[int]] = {url: set() for url in members.urls}

    async def count(self) -> int:
        """Verify each member's certificate, and return the fewest renewals that a member has shown so far."""
        for url, serials in self._serials.items():
            address = urlsplit(url).hostname, urlsplit(url).port
            certificate = await asyncio.to_thread(
                ssl.get_server_certificate, address, ca_certs=self._ca, timeout=HANDSHAKE_SECONDS
            )
            serials.add(serial_of(certificate))
        return min(map(len, self._serials.values())) - 1
