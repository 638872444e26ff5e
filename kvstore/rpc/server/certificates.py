"""Describe a client certificate to handlers, in the form of gRPC's auth context."""

import asyncio
from collections.abc import Mapping


def auth_context(transport: asyncio.Transport | None) -> Mapping[str, list[bytes]]:
    """Return the properties of the verified certificate under gRPC's names. The result is empty without TLS."""
    if transport is None or transport.get_extra_info("ssl_object") is None:
        return {}
    certificate = transport.get_extra_info("peercert") or {}
    found: dict[str, list[bytes]] = {"transport_security_type": [b"ssl"]}
    for entry in certificate.get("subject", ()):
        for name, value in entry:
            if name == "commonName":
                found.setdefault("x509_common_name", []).append(value.encode())
    for _, value in certificate.get("subjectAltName", ()):
        found.setdefault("x509_subject_alternative_name", []).append(value.encode())
    return found
