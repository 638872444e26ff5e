"""Fixtures for the log shipping tests."""

from collections.abc import Iterator

import pytest

from kvstore.operations.recovery import destination_checks, retries, roles, shipper, uploads, writer_loops


@pytest.fixture(scope="module")
def quick() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for module, name in (
            (shipper, "CHECK_SECONDS"),
            (roles, "STANDBY_POLL_SECONDS"),
            (destination_checks, "POLL_SECONDS"),
            (retries, "FIRST_RETRY_SECONDS"),
            (retries, "RETRY_SECONDS_MAX"),
            (writer_loops, "SHIP_SECONDS"),
            (writer_loops, "CHECK_SECONDS"),
            (writer_loops, "RENEW_RETRY_SECONDS_MAX"),
        ):
            patch.setattr(module, name, 0.01)
        patch.setattr(uploads, "COUNT_SECONDS", 30.0)  # or a stall would ship an earlier count of keys
        yield
