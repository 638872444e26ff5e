"""Fixtures for the machine capabilities that these tests need."""

import pytest

from tests.jepsen.probe import NETNS, missing, probe


def require(needed: tuple[str, ...], found: dict[str, str]) -> None:
    """Skip the test unless the machine has these capabilities.

    CI accepts a skip whose reason is a "machine limit". A missing program that CI should install is not labelled so,
    and therefore fails in CI.
    """
    if why := missing(needed, found):
        lacks_tool = any(f"no {program} on the PATH" in why for program in ("ip", "iptables", "strace"))
        pytest.skip(why if lacks_tool else f"machine limit: {why}")


@pytest.fixture(scope="session")
def netns() -> dict[str, str]:
    """Return the machine's capabilities, or skip the test if network namespaces cannot be created."""
    found = probe()
    require(NETNS, found)
    return found
