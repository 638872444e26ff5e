"""Finds text where an annotation declares a number or a container. Decoding leaves it: "21" would double to "2121"."""

import dataclasses
from collections.abc import Iterable
from typing import Any, Final, get_args, is_typeddict

from kvstore.common.codec.hints import (
    COLLECTIONS,
    MAPPINGS,
    SEQUENCES,
    SETS,
    UNIONS,
    field_hints,
    item_hints,
    origin_of,
    union_members,
    unwrap,
)

_NUMBERS: Final = (bool, int, float)
_SCALARS: Final = frozenset([*_NUMBERS, type(None)])


def has_misplaced_text(value: Any, hint: Any) -> bool:
    """Return whether a decoded value, or a part of it, is text where `hint` declares a number or a container."""
    if type(value) in _SCALARS or hint is str or hint is Any:
        return False
    hint, origin = unwrap(hint)
    if origin in UNIONS:
        members = union_members(hint)
        candidates = [member for member in members if _may_be_instance(value, member)] or members
        verdict = all if _may_be_instance(value, candidates[0]) else any
        return verdict(has_misplaced_text(value, member) for member in candidates)
    if isinstance(value, str):
        return hint in _NUMBERS or (_is_container(origin) and not _is_satisfied(value, hint))
    return isinstance(origin, type) and any(has_misplaced_text(*part) for part in _parts(value, hint, origin))


def _is_container(origin: Any) -> bool:
    is_subclass = isinstance(origin, type) and issubclass(origin, (dict, *COLLECTIONS))  # such as a TypedDict
    return is_subclass or origin in SEQUENCES or origin in SETS or origin in MAPPINGS


def _is_satisfied(text: str, hint: Any) -> bool:
    """Return whether text is of the type `hint`. It is a `Sequence[str]`, but no `Sequence[int]`."""
    hint, origin = unwrap(hint)
    if origin in UNIONS:
        return any(_is_satisfied(text, member) for member in union_members(hint))
    item_types = get_args(hint) if origin in SEQUENCES else ()
    return _may_be_instance(text, hint) and all(_is_satisfied(text, item_type) for item_type in item_types)


def _may_be_instance(value: Any, hint: Any) -> bool:
    origin = origin_of(hint)
    try:
        return isinstance(value, dict if is_typeddict(origin) else origin)
    except TypeError:  # `Any`, a literal or a protocol
        return True


def _parts(value: Any, hint: Any, origin: type) -> Iterable[tuple[Any, Any]]:
    """Return the items or fields of a value, each with its annotation. A pydantic model has converted its own."""
    if isinstance(value, COLLECTIONS):
        if set(map(type, value)) <= _SCALARS:  # spares a long list of numbers the slow search
            return ()
        return zip(value, item_hints(hint, origin) or (), strict=False)
    if isinstance(value, dict) and origin in MAPPINGS and get_args(hint):
        item_hint = get_args(hint)[1]
        return ((item, item_hint) for item in value.values())
    if isinstance(value, dict) and is_typeddict(origin):
        return ((value.get(name), field_hint) for name, field_hint in field_hints(hint).items())
    if dataclasses.is_dataclass(origin):
        return ((getattr(value, name, None), field_hint) for name, field_hint in field_hints(hint).items())
    return ()
