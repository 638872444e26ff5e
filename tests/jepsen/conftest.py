"""Fixtures for the machine capabilities that these tests need."""

import pytest

from tests.jepsen.probe import NETNS, missing, probe


def require(needed: tuple[str, ...], found: dict[str, str]) -> None:
    """Skip the test unless the machine has these capabilities. A program that CI should install is no machine limit."""
    if why := missing(needed, found):
        lacks_tool = any(f"no {program} on the PATH" in why for program in ("ip", "iptables", "strace"))
        pytest.skip(why if lacks_tool else f"machine limit: {why}")


@pytest.fixture(scope="session")
def netns() -> dict[str, str]:
    """The capabilities; skipped where namespaces cannot be made."""
    found = probe()
    require(NETNS, found)
    return found
