"""Inspects type annotations. A `hint` is an annotation such as `list[int]`, and its `origin` is the bare `list`."""

import dataclasses
import re
import sys
from annotationlib import Format, call_evaluate_function, get_annotations
from collections import abc
from collections.abc import Mapping
from functools import lru_cache
from itertools import chain, repeat
from types import NoneType, SimpleNamespace, UnionType
from typing import Any, Final, NewType, TypeAliasType, TypeVar, Union, get_args, get_origin, get_type_hints

from kvstore.common.codec.models import is_model

_JSON: Final = (str, int, float, bool, NoneType, list, dict, object, Any)
SEQUENCES: Final = (list, abc.Sequence, abc.MutableSequence, abc.Collection, abc.Iterable)
# For each annotation of a set, the class of the decoded value
SET_CLASSES: Final[dict[Any, type]] = {set: set, frozenset: frozenset, abc.Set: set, abc.MutableSet: set}
SETS: Final = frozenset(SET_CLASSES)
COLLECTIONS: Final = (list, tuple, set, frozenset)  # the classes whose values become JSON lists
MAPPINGS: Final = (dict, abc.Mapping, abc.MutableMapping)
UNIONS: Final = (Union, UnionType)
# A tagged value of a union has these two fields: its type's name and its data.
TYPE_FIELD: Final = "$type"
VALUE_FIELD: Final = "$value"
_UNION_NAME: Final = "UnionType"  # the name of `X | Y` in stored tags, which have it from Python before 3.14
# A dict key that could be mistaken for a str is wrapped in an object with this field.
KEY_FIELD: Final = "$key"
WRAPPED_KEY_PREFIX: Final = f'{{"{KEY_FIELD}":'


def resolve(annotation: Any, namespace: dict[str, Any]) -> Any:
    """Evaluate an annotation. If that fails, as for a name that is imported under TYPE_CHECKING, return `Any`."""
    try:
        # `get_type_hints` takes only an object that has annotations, so make one.
        return get_type_hints(SimpleNamespace(__annotations__={"value": annotation}), namespace)["value"]
    except Exception:  # an annotation can be any expression
        return Any


def is_plain(hint: Any) -> bool:
    """Whether values of this type certainly need no conversion."""
    origin = get_origin(hint)
    arguments = get_args(hint)
    if origin in MAPPINGS:
        if not arguments:
            return True
        has_text_keys = arguments[0] in (str, Any)
        return has_text_keys and is_plain(arguments[1])
    if origin in SEQUENCES or origin in UNIONS:
        return all(map(is_plain, arguments))
    return hint in _JSON


def unwrap(hint: Any) -> tuple[Any, Any]:
    """Return the type behind any aliases, and that type without its parameters."""
    if isinstance(hint, NewType):
        return unwrap(hint.__supertype__)
    if isinstance(hint, TypeAliasType):  # a `type X = ...` statement
        value = call_evaluate_function(hint.evaluate_value, Format.FORWARDREF, owner=hint)
        return unwrap(resolve(value, {}))
    return hint, get_origin(hint) or hint


def origin_of(hint: Any) -> Any:
    """Return a type without its parameters."""
    return get_origin(hint) or hint


def is_record(origin: type) -> bool:
    return dataclasses.is_dataclass(origin) or is_model(origin)


@lru_cache(maxsize=1024)
def field_hints(hint: Any) -> dict[str, Any]:
    """Return the annotations of a class and its bases, with the parameters of a generic class filled in."""
    origin = origin_of(hint)
    type_arguments = dict(zip(getattr(origin, "__parameters__", ()), get_args(hint), strict=False))
    fields = {}
    for base in reversed(origin.__mro__):
        module = sys.modules.get(base.__module__)
        namespace = {**getattr(module, "__dict__", {}), base.__name__: base}  # a class may refer to itself
        namespace |= {parameter.__name__: parameter for parameter in base.__type_params__}
        for name, annotation in get_annotations(base, format=Format.FORWARDREF).items():
            fields[name] = _substitute(resolve(annotation, namespace), type_arguments)
    return fields


def _substitute(hint: Any, type_arguments: Mapping[Any, Any]) -> Any:
    """Replace the type variables in an annotation: with {T: int}, `list[T]` becomes `list[int]`."""
    if isinstance(hint, TypeVar):
        return type_arguments.get(hint, Any)
    if not get_origin(hint):
        return hint

    parameters = getattr(hint, "__parameters__", ())
    if not parameters:
        return hint
    return hint[tuple(type_arguments.get(parameter, Any) for parameter in parameters)]


def union_members(hint: Any) -> list[Any]:
    """Return the types of a union, except for None."""
    members = []
    for argument in get_args(hint):
        if argument is not NoneType:
            member, _ = unwrap(argument)
            members.append(member)
    return members


def tagged(data: Any, hint: Any) -> dict[str, Any]:
    """Return the data together with the name of its type."""
    return {TYPE_FIELD: type_name(hint), VALUE_FIELD: data}


def type_name(hint: Any) -> str:
    arguments = get_args(hint)
    origin = origin_of(hint)
    name = _UNION_NAME if origin is Union else getattr(origin, "__name__", str(hint))
    return f"{name}[{','.join(map(type_name, arguments))}]" if arguments else name


def is_named(hint: Any, tag: Any) -> bool:
    """Whether a tag names this type. Before Python 3.14, `Optional[X]` and `Union[X, Y]` had a name of their own."""
    return type_name(hint) == re.sub(r"\bUnion\[", f"{_UNION_NAME}[", str(tag))


def is_union_with_str(hint: Any) -> bool:
    hint, origin = unwrap(hint)
    return origin in UNIONS and str in union_members(hint)


def is_named_tuple(origin: type) -> bool:
    return hasattr(origin, "_fields")


def item_hints(hint: Any, origin: type) -> abc.Iterator[Any] | None:
    """Return an endless series with the annotation of each item, or None if `hint` is no sequence, set or tuple."""
    arguments = get_args(hint)
    has_fixed_length = issubclass(origin, tuple) and ... not in arguments  # tuple[int, str], not tuple[int, ...]
    if has_fixed_length:
        declared = field_hints(hint).values() if is_named_tuple(origin) else arguments
        return chain(declared, repeat(Any))  # surplus items are left unchanged
    if origin in (tuple, *SEQUENCES, *SETS):
        return repeat(arguments[0] if arguments else Any)
    return None
