"""Fixtures for the log shipping tests."""

from collections.abc import Iterator

import pytest

from kvstore.server.recovery import shipper, writer


@pytest.fixture(scope="module")
def quick() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for name in ("SHIP_SECONDS", "CHECK_SECONDS", "RETRY_SECONDS_MAX", "RENEW_RETRY_SECONDS_MAX"):
            patch.setattr(shipper, name, 0.01)
        patch.setattr(writer, "COUNT_SECONDS", 30.0)  # or a stall would ship an earlier count of keys
        yield
