"""The filters of a LangGraph store: on the values of items, and on namespaces."""

import operator
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any, Final, TypeAlias

from langgraph.store.base import MatchCondition

Test: TypeAlias = Callable[[Any], bool]

_ORDERINGS: Final = {"$gt": operator.gt, "$gte": operator.ge, "$lt": operator.lt, "$lte": operator.le}


def value_filter(pattern: Any) -> Test:
    """Return a predicate for a JSON value. The keys of a dict in `pattern` are operators (`$gt`) or field names."""
    if isinstance(pattern, dict):
        return _dict_filter(pattern)
    if isinstance(pattern, list | tuple):
        return _list_filter(pattern)
    return lambda value: bool(value == pattern)


def _dict_filter(pattern: dict[str, Any]) -> Test:
    if not pattern:
        return lambda value: isinstance(value, dict)
    tests = [_condition(name, operand) for name, operand in pattern.items()]
    return lambda value: all(test(value) for test in tests)


def _list_filter(pattern: Sequence[Any]) -> Test:
    tests = [value_filter(item) for item in pattern]

    def matches(value: Any) -> bool:
        if not isinstance(value, list) or len(value) != len(tests):
            return False
        return all(test(item) for test, item in zip(tests, value, strict=True))

    return matches


def _condition(name: str, operand: Any) -> Test:
    if not name.startswith("$"):
        test = value_filter(operand)
        return lambda value: isinstance(value, dict) and test(value.get(name))
    if name == "$eq":
        return lambda value: bool(value == operand)
    if name == "$ne":
        return lambda value: bool(value != operand)
    if name not in _ORDERINGS:
        raise ValueError(f"unknown filter operator {name!r}; use $eq, $ne, $gt, $gte, $lt or $lte")

    def is_ordered(value: Any) -> bool:
        if isinstance(value, str) or isinstance(operand, str):
            # Compare as numbers if possible. Other strings, such as dates, are compared as text below.
            with suppress(TypeError, ValueError, OverflowError):
                return bool(_ORDERINGS[name](float(value), float(operand)))
        try:
            return bool(_ORDERINGS[name](value, operand))
        except TypeError:  # as in SQL, a missing field or one of another type does not match
            return False

    return is_ordered


def namespace_matches(namespace: tuple[str, ...], condition: MatchCondition) -> bool:
    if condition.match_type not in ("prefix", "suffix"):
        raise ValueError(f'match_type must be "prefix" or "suffix", not {condition.match_type!r}')
    if len(namespace) < len(condition.path):
        return False

    if condition.match_type == "suffix":
        namespace = namespace[len(namespace) - len(condition.path) :]
    return all(pattern in ("*", label) for pattern, label in zip(condition.path, namespace, strict=False))


def fixed_prefix(conditions: Sequence[MatchCondition]) -> tuple[str, ...]:
    """Return the leading namespace segments that every matching namespace must have."""
    paths = [condition.path for condition in conditions if condition.match_type == "prefix"]
    prefixes = [tuple(takewhile(lambda label: label != "*", path)) for path in paths]
    return max(prefixes, key=len, default=())
