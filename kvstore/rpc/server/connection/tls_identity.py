"""Read a client's identity from its TLS connection, in the form of gRPC's `auth_context`.

An example is `{"transport_security_type": [b"ssl"], "x509_common_name": [b"alice"]}`.
"""

import asyncio


def is_tls(transport: asyncio.Transport | None) -> bool:
    return transport is not None and transport.get_extra_info("ssl_object") is not None


def auth_context(transport: asyncio.Transport | None) -> dict[str, list[bytes]]:
    """Return the properties of the verified certificate under gRPC's names. The result is empty without TLS."""
    if transport is None or not is_tls(transport):
        return {}

    certificate = transport.get_extra_info("peercert") or {}
    properties: dict[str, list[bytes]] = {"transport_security_type": [b"ssl"]}
    for entry in certificate.get("subject", ()):
        for name, value in entry:
            if name == "commonName":
                properties.setdefault("x509_common_name", []).append(value.encode())
    return properties
