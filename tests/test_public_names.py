"""Programs written for earlier versions keep working: every name in public_names.txt still exists."""

import importlib
import inspect
from collections.abc import Callable, Iterable

import pytest

from kvstore.client.former_names import CURRENT_NAMES
from tests.public_names import FILE, served, static


def missing(before: Iterable[str], now: Iterable[str]) -> list[str]:
    """Return the names that are gone, and the functions that reject arguments which they used to accept."""
    here = {name: parameters for name, _, parameters in (line.partition("(") for line in now)}
    return [
        line
        for line in before
        for name, _, parameters in [line.partition("(")]
        if name not in here or (parameters and not takes(here[name], parameters))
    ]


def takes(now: str, before: str) -> bool:
    """Return whether every call that fits the signature `before` also fits `now`, with the same bindings."""
    if not now:
        return False
    parameters = _signature(before).parameters.values()
    by_position = [one.name for one in parameters if one.kind is one.POSITIONAL_OR_KEYWORD]
    by_name = {one.name: one.name for one in parameters if one.kind is one.KEYWORD_ONLY}
    every = dict.fromkeys(by_position) | by_name
    unnamed = [0 for one in parameters if one.kind is one.POSITIONAL_ONLY]
    required = {one.name: 0 for one in parameters if one.name in every and one.default is one.empty}
    try:
        # These are real calls: Python 3.11's `bind` wrongly rejects a keyword named like a positional-only parameter.
        _function(now)(*unnamed, **required)
        _function(now)(*unnamed, **every)
        given = _signature(now).bind(*unnamed, *by_position, **by_name).arguments
    except TypeError:
        return False
    return all(given.get(name) == name for name in every)


def _signature(parameters: str) -> inspect.Signature:
    return inspect.signature(_function(parameters))


def _function(parameters: str) -> Callable[..., int]:
    """Parse the text that follows the opening parenthesis in a recorded line."""
    return eval(f"lambda {parameters.removesuffix(')')}: 0")


@pytest.mark.slow
@pytest.mark.parametrize("is_served", [False, True], ids=["in the code", "over HTTP"])
@pytest.mark.plain_only("`inspect` cannot read the signatures of some compiled functions")
def test_no_public_name_is_gone(is_served: bool) -> None:
    names = [line for line in FILE.read_text().splitlines() if line.startswith(("metric ", "route ")) is is_served]
    gone = missing(names, served() if is_served else static())
    assert not gone, "users depend on these names:\n" + "\n".join(gone)


@pytest.mark.parametrize(
    ("now", "is_good"),
    [
        ("f(a, b=0, *, c=0)", True),
        ("f(a, b=0, c=0, *, d=0)", True),  # accepts more than before
        ("f(a=0, b=0, *more, c=0)", True),
        ("f(a, b, *, c=0)", False),  # b was optional before
        ("f(b, a=0, *, c=0)", False),
        ("f(a, b=0)", False),
        ("f(a, b=0, *, c=0, d)", False),
        ("f", False),
        ("g(a, b=0, *, c=0)", False),
    ],
)
def test_signature_change_is_allowed_only_if_all_old_calls_still_work(now: str, is_good: bool) -> None:
    assert (missing(["f(a, b=0, *, c=0)"], [now]) == []) is is_good


def test_moved_modules_import_by_their_former_names() -> None:
    assert CURRENT_NAMES["kvstore.client.lock"] == "kvstore.client.recipes.lock"
    for former, current in CURRENT_NAMES.items():
        assert importlib.import_module(former) is importlib.import_module(current)
