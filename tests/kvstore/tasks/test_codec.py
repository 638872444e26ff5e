"""Arguments and results arrive as the types that the function's annotations name."""

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, Optional, TypedDict, TypeVar
from uuid import UUID, uuid4

import pydantic
import pytest

from kvstore.tasks import App, InlineAttempt, InvalidOption, TaskFunction

T = TypeVar("T")
NOW = datetime(2026, 12, 24, 18, 0, 0, 7, UTC)
ID = UUID(int=7)
OrderId = NewType("OrderId", UUID)


class Color(Enum):
    RED = 1


class Size(StrEnum):
    BIG = "big"


class Level(IntEnum):
    HIGH = 9


@dataclass(frozen=True, slots=True)
class Cat:
    born: date
    kittens: list[Cat] = field(default_factory=list)


@dataclass
class Dog:
    born: date


@dataclass
class Puppy(Dog):
    toy: str = "ball"


@dataclass
class Box(Generic[T]):  # noqa: UP046 - users' classes may have either syntax
    items: list[T]


class Pair(NamedTuple):
    at: datetime
    price: Decimal


class Row(TypedDict, total=False):
    at: datetime


class Order(pydantic.BaseModel):
    id: UUID = pydantic.Field(alias="orderId")
    prices: list[Decimal]


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Patch(pydantic.BaseModel):
    name: str | None = None
    mail: str | None = None
    age: int = pydantic.Field(0, serialization_alias="years")
    hidden: int = pydantic.Field(0, exclude=True)
    id: UUID = pydantic.Field(default_factory=uuid4)
    parts: dict[str, list[Patch]] = {}


def echo(hint: Any) -> TaskFunction[..., Any]:
    def function(value: Any) -> Any:
        return value

    function.__annotations__ = {"value": hint, "return": hint}
    return App().task(function)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        *[(type(one), one) for one in (NOW, NOW.date(), time(1, 2), timedelta(1, 2, 3), Decimal("1.10"), ID, b"\xff")],
        *[(type(one), one) for one in (Color.RED, Size.BIG, Level.HIGH, Pair(NOW, Decimal(1)), (1, 2), {1})],
        (Path, Path("a/b")),
        ("datetime | None", NOW),
        (Optional[datetime], None),  # noqa: UP045
        (Annotated[OrderId, []], ID),
        (Literal[Color.RED, "other"], Color.RED),
        (Cat, Cat(NOW.date(), [Cat(NOW.date())])),
        (Box[Decimal], Box([Decimal(1)])),
        (Row, {"at": NOW}),
        (Patch, Patch(id=ID, age=4)),
        (list[Order], [Order(orderId=ID, prices=[Decimal("0.10")])]),
        (Sequence[bytes | None], [b"", None]),
        (tuple[int, UUID], (1, ID)),
        (tuple[UUID, ...], (ID, ID)),
        (frozenset[Size], frozenset([Size.BIG])),
        (Mapping[UUID, list[datetime]], {ID: [NOW]}),
        *[(dict[type(key), int], {key: 1}) for key in (1, "1", Color.RED, Size.BIG, b"k", Decimal(1), (1, 2))],
        *[(str | date | datetime | Decimal, one) for one in ("2026-12-24", NOW.date(), NOW, Decimal(20261224))],
        *[(Cat | Dog | dict[str, str], one) for one in (Cat(NOW.date()), Dog(NOW.date()), {"born": "2026-12-24"})],
        *[(int | Level | bytes, one) for one in (9, Level.HIGH, b"9")],
        (list[str] | list[UUID], [ID]),
    ],
    ids=str,
)
def test_value_of_each_supported_type_round_trips(hint: Any, value: Any) -> None:
    function = echo(hint)
    (arrived,), _ = function.decode_arguments(function.task(value).payload)
    assert repr(arrived) == repr(value)
    assert repr(InlineAttempt().run(function, value=value)) == repr(value)


@pytest.mark.parametrize("hint", [Any, str, bytes, "Unknown", list[str] | str, str | datetime, Callable[[], int], T])
def test_plain_json_data_is_sent_unchanged_whatever_the_annotation(hint: Any) -> None:
    function = echo(hint)
    for value, payload in (([1, "é"], b'[[[1,"\\u00e9"]],{}]'), ("text", b'[["text"],{}]'), (None, b"[[null],{}]")):
        assert function.task(value).payload == payload
        assert function.decode_arguments(payload) == ([value], {})


def test_plain_json_from_other_languages_is_decoded_to_the_annotated_types() -> None:
    payload = b'[[["2026-12-24T18:00:00.000007Z", 1.1, {"born": "2026-12-24"}]], {}]'
    (arrived,), _ = echo(tuple[datetime, Decimal, Dog | None]).decode_arguments(payload)
    assert arrived == (NOW, Decimal("1.1"), Dog(NOW.date()))


@pytest.mark.parametrize(
    ("hint", "value", "text"),
    [
        (Any, NOW, "must be JSON-serializable, or of a supported type"),
        (str, ID, "must be JSON-serializable"),
        (datetime, "yesterday", "the argument value of the task .* does not fit its annotation"),
        (date, NOW, "the argument value"),
        (Decimal, "much", "'much' is not a Decimal"),
        (Color, 2, "not a valid Color"),
        (Order, {"prices": []}, "orderId"),
        (Dog, Puppy(NOW.date()), "a Puppy would arrive as a Dog"),
        (Login, Login(password="secret"), "would be lost"),
        (Patch, Patch(id=ID, parts={"a": [Patch(id=ID, hidden=1)]}), "the field hidden of a Patch"),
    ],
    ids=str,
)
def test_value_that_would_not_round_trip_is_rejected(hint: Any, value: Any, text: str) -> None:
    with pytest.raises(InvalidOption, match=text):
        echo(hint).task(value)
    with pytest.raises(InvalidOption, match="the result of the task"):
        echo(hint).encode_result(value)


def test_every_kind_of_parameter_is_decoded_by_its_own_annotation() -> None:
    @App().task
    def function(first: UUID, /, second: date, *more: Decimal, last: bytes = b"", **others: Color) -> str:
        return repr((first, second, more, last, others))

    arguments = (ID, NOW.date(), Decimal(1), Decimal(2))
    named = {"last": b"x", "first": Color.RED}
    assert InlineAttempt().run(function, *arguments, **named) == function(*arguments, **named)


def test_a_decorator_may_supply_arguments() -> None:
    def function(database: UUID, count: int, *, day: date) -> str:
        return f"{database} {count} {day.year}"

    @App().task
    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> str:
        return function("db", *args, **kwargs)

    assert InlineAttempt().run(wrapper, 3, day=NOW.date()) == "db 3 2026"


def pay(session: str, amount: Decimal, note: str = "") -> list[str]:
    return [repr(amount), repr(note)]


def test_positional_arguments_are_matched_to_annotations_by_the_wrappers_parameter_names() -> None:
    @App().task
    @functools.wraps(pay)
    def wrapper(amount: Any, note: str = "") -> list[str]:
        return pay("session", amount, note)

    assert InlineAttempt().run(wrapper, Decimal(5), "12") == ["Decimal('5')", "'12'"]


def test_error_for_a_wrappers_ambiguous_positional_arguments_suggests_keywords() -> None:
    @App().task
    @functools.wraps(pay)
    def wrapper(*args: Any, **kwargs: Any) -> list[str]:
        return pay("session", *args, **kwargs)

    with pytest.raises(InvalidOption, match="pass yours by keyword"):
        wrapper.task(Decimal(5))
    assert InlineAttempt().run(wrapper, amount=Decimal(5), note="12") == ["Decimal('5')", "'12'"]


@pytest.mark.parametrize("is_root", [False, True])
def test_pydantic_model_keeps_unset_fields_distinct_from_none(is_root: bool) -> None:
    patch = Patch(name=None, parts={"a": [Patch(mail=None)]})
    sent = pydantic.RootModel[list[Patch]]([patch]) if is_root else patch
    arrived = InlineAttempt().run(echo(type(sent)), sent)
    arrived = arrived.root[0] if is_root else arrived
    assert arrived.id == patch.id
    assert arrived.model_fields_set & {"name", "mail"} == {"name"}
    assert arrived.parts["a"][0].model_fields_set & {"name", "mail"} == {"mail"}
