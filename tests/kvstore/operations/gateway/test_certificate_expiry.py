"""The expiry metric of a file that has several CAs."""

from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from kvstore.operations.gateway.metrics.certificates import valid_until


@pytest.mark.parametrize("is_renewal", [False, True])
def test_first_ca_to_expire_counts_unless_it_was_renewed(tmp_path: Path, is_renewal: bool) -> None:
    name = x509.Name.from_rfc4514_string("CN=ca")
    old = Ed25519PrivateKey.generate()
    path = tmp_path / "ca.crt"
    start, early, late = [datetime(year, 1, 1, tzinfo=UTC) for year in (2020, 2030, 2040)]
    with path.open("wb") as file:
        for key, end in ((old if is_renewal else Ed25519PrivateKey.generate(), late), (old, early)):
            builder = x509.CertificateBuilder().issuer_name(name).subject_name(name).public_key(key.public_key())
            builder = builder.serial_number(1).not_valid_before(start).not_valid_after(end)
            file.write(builder.sign(key, None).public_bytes(Encoding.PEM))
    config = Mock(client_tls=Mock(cert_file=None, dialing_cert_file=None, ca_file=path), peer_tls=None)
    assert valid_until(config) == {(str(path),): (late if is_renewal else early).timestamp()}
