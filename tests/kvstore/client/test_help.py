"""`help(Client)` tells a user enough to make each call without reading the source."""

import inspect
import re
from typing import Any, Unpack, get_args, get_origin

import pytest

from kvstore.client import Client, Election, Lock, Session
from kvstore.client.auth import AuthCalls

EXPLAINED_BY_THE_CLASS = {"timeout"}  # the class docstring explains the timeout of a call


def methods(*classes: type) -> list[Any]:
    return [
        pytest.param(name, value, id=f"{cls.__name__}.{name}")
        for cls in classes
        for name, value in inspect.getmembers(cls)
        if not name.startswith("_") and (callable(value) or isinstance(value, property))
    ]


def arguments(method: Any) -> list[str]:
    """Return the names of a method's arguments, including those that an `Unpack` declares."""
    names = []
    for parameter in inspect.signature(method).parameters.values():
        if get_origin(parameter.annotation) is Unpack:
            names += get_args(parameter.annotation)[0].__annotations__
        elif parameter.name != "self":
            names.append(parameter.name)
    return names


@pytest.mark.parametrize(("name", "method"), methods(Client, AuthCalls, Election, Lock, Session))
def test_every_public_method_has_a_self_contained_docstring(name: str, method: Any) -> None:
    text = inspect.getdoc(method)
    assert text, f"{name} has no docstring"
    assert not re.search(r"\w\.(py|md)\b", text), f"{name} sends its reader to a file"


def test_no_part_of_the_client_hides_a_method_of_another() -> None:
    names = [name for part in Client.__mro__[1:-1] for name, value in vars(part).items() if inspect.isfunction(value)]
    names = [name for name in names if name != "__annotate_func__"]  # Python 3.14 adds it to each annotated class
    assert sorted(names) == sorted(set(names))


@pytest.mark.parametrize(("name", "method"), methods(Client))
def test_every_argument_is_explained(name: str, method: Any) -> None:
    taken = arguments(method) if callable(method) else []
    text = inspect.getdoc(method) or ""
    unexplained = [one for one in taken if one not in EXPLAINED_BY_THE_CLASS and not re.search(rf"\b{one}\b", text)]
    assert not unexplained, f"{name}: {unexplained}"
