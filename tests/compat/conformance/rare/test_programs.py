"""Checks which error texts each reference server's binary contains."""

import pytest

from tests.compat.conformance.differential.coverage import ERRORS, NOT_SAID, PREFIX
from tests.compat.conformance.differential.servers import PROGRAMS, REFERENCES, is_installed

OF_GO = "context deadline exceeded"  # Go's own error text, which lacks etcd's prefix


@pytest.mark.slow
@pytest.mark.parametrize("reference", list(REFERENCES))
def test_etcd_binary_lacks_exactly_the_listed_error_texts(reference: str) -> None:
    if not is_installed(reference):
        pytest.skip(f"etcd {reference} is not installed: {REFERENCES[reference]}")
    program = PROGRAMS[reference].read_bytes()
    found = {text for text in ERRORS if ("" if text == OF_GO else PREFIX).encode() + text.encode() in program}
    assert set(ERRORS) - found == set(NOT_SAID[reference])
