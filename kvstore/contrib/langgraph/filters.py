"""The filters of a LangGraph store: on the values of items, and on namespaces."""

import operator
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Any, Final, TypeAlias

from langgraph.store.base import MatchCondition

Test: TypeAlias = Callable[[Any], bool]

_ORDERINGS: Final = {"$gt": operator.gt, "$gte": operator.ge, "$lt": operator.lt, "$lte": operator.le}


def value_filter(wanted: Any) -> Test:
    """Return a predicate for a JSON value. The keys of a dict in `wanted` are operators (`$gt`) or field names."""
    if isinstance(wanted, dict):
        tests = [_condition(name, operand) for name, operand in wanted.items()]
        return (lambda value: all(test(value) for test in tests)) if tests else lambda value: isinstance(value, dict)
    if isinstance(wanted, list | tuple):
        items = [value_filter(item) for item in wanted]
        return lambda value: (
            isinstance(value, list) and len(value) == len(items) and all(map(operator.call, items, value))
        )
    return lambda value: bool(value == wanted)


def _condition(name: str, operand: Any) -> Test:
    if not name.startswith("$"):
        test = value_filter(operand)
        return lambda value: isinstance(value, dict) and test(value.get(name))
    if name in ("$eq", "$ne"):
        return lambda value: bool(value == operand) == (name == "$eq")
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
    step = 1 if condition.match_type == "prefix" else -1
    pairs = zip(condition.path[::step], namespace[::step], strict=False)
    return len(namespace) >= len(condition.path) and all(wanted in ("*", label) for wanted, label in pairs)


def fixed_prefix(conditions: Sequence[MatchCondition]) -> tuple[str, ...]:
    """Return the leading namespace segments that every matching namespace must have."""
    paths = [condition.path for condition in conditions if condition.match_type == "prefix"]
    return max((tuple(takewhile(lambda label: label != "*", path)) for path in paths), key=len, default=())
