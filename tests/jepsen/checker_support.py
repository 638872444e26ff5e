"""Builds histories for the tests of the checkers, and asserts on their complaints."""

from typing import Any

from tests.jepsen.record import NEVER, Call


def call(f: str, key: str, asked: Any, begin: int, end: int, kind: str = "ok", value: Any = None, **more: Any) -> Call:
    return Call(
        0, f, key, asked, begin, kind, asked if value is None else value, NEVER if kind == "info" else end, **more
    )


def assert_complaint(complaints: list[str], why: str) -> None:
    """Assert that some complaint contains `why`, or that there is no complaint if `why` is empty."""
    assert any(why in one for one in complaints) if why else not complaints, complaints
