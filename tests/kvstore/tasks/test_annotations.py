"""Annotations that Python evaluates late, or spells in several ways, give the same conversions."""

import json
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import TYPE_CHECKING, Any, NamedTuple, TypedDict

import pytest

from kvstore.common import codec
from kvstore.tasks import App, InlineAttempt, InvalidOption

if TYPE_CHECKING:
    from numbers import Rational

DAY = date(2026, 1, 2)

type Unloaded = list[Rational]


@dataclass
class Record:
    day: date
    share: Rational | None


class Pair(NamedTuple):
    day: date
    share: list[Rational]


class Row(TypedDict):
    day: date
    share: Rational


@dataclass
class Box[T]:
    items: "list[T]"  # noqa: UP037 - as under `from __future__ import annotations`


def round_trip(value: Any, hint: Any) -> Any:
    return codec.decode(json.loads(json.dumps(codec.encode(value, hint))), hint)


def test_name_for_type_checkers_leaves_the_other_parameters_their_types() -> None:
    @App().task
    def pay(amount: Decimal, share: Rational | None = None) -> str:
        return repr(amount)

    assert pay.decode_arguments(b'[["1.10"],{}]') == ([Decimal("1.10")], {})
    assert InlineAttempt().run(pay, Decimal(5)) == "Decimal('5')"
    with pytest.raises(InvalidOption, match="do not fit"):
        pay.task()  # type: ignore[call-arg]


@pytest.mark.parametrize(
    ("hint", "value"), [(Record, Record(DAY, None)), (Pair, Pair(DAY, [])), (Row, {"day": DAY, "share": 1})]
)
def test_name_for_type_checkers_leaves_the_other_fields_their_types(hint: Any, value: Any) -> None:
    assert round_trip(value, hint) == value


def test_alias_of_a_name_for_type_checkers_counts_as_no_annotation() -> None:
    assert round_trip([1], Unloaded) == [1]


def test_quoted_annotation_finds_the_type_parameter_of_its_class() -> None:
    assert round_trip(Box([DAY]), Box[date]) == Box([DAY])


@pytest.mark.parametrize("name", ["UnionType", "Union"])
def test_tag_that_a_released_program_wrote_selects_its_type(name: str) -> None:
    data = {"$type": f"list[{name}[date,NoneType]]", "$value": ["2026-01-02"]}
    assert codec.decode(data, list[str] | list[date | None]) == [DAY]


def test_tag_is_the_one_that_a_released_program_expects() -> None:
    assert codec.encode([DAY], list[str] | list[date | None])["$type"] == "list[UnionType[date,NoneType]]"
