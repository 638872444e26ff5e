"""How a step finds its record, and how its exception is recorded."""

import errno
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import pydantic
import pytest

from kvstore.pb.tasks_pb2 import JournalEntry
from kvstore.tasks.workflows import StepFailed
from kvstore.tasks.workflows.error_records import dump_error
from kvstore.tasks.workflows.errors import load_error
from kvstore.tasks.workflows.identity import digest


@dataclass
class Order:
    number: int
    tags: set[str] = field(default_factory=set)


class Item(pydantic.BaseModel):
    name: str
    count: int = 1


def test_digest_never_changes_because_existing_runs_depend_on_it():
    values = [None, True, 1.5, "é", b"\xff", {"b": 1, 2: (3,)}, {"x", "y", "z"}, Order(7, {"a", "b"}), Item(name="cat")]
    values += [datetime(2030, 1, 2, tzinfo=UTC), timedelta(days=1), Decimal("1.10"), UUID(int=7)]
    assert digest(*values) == "92c15b29040631663def20e8e23c802c"


def test_digest_ignores_order_and_new_fields_with_defaults():
    assert digest({"a": 1, "b": 2}) == digest({"b": 2, "a": 1})
    newer = make_dataclass("Order", [("number", int), ("note", str, "")])
    assert digest(newer(7)) == digest(Order(7))
    assert digest(newer(7, "gift")) != digest(Order(7))


def test_digest_tells_similar_values_apart():
    values = [1, "1", True, 1.0, [1], {1}, b"1", {1: 1}, {"1": 1}, ["a", "b"], ['a","b'], None, "null", Item(name="a")]
    assert len({digest(value) for value in values}) == len(values)


def restored(error):
    return load_error(JournalEntry(name="step", data=dump_error(error), error="traceback"))


class HttpError(Exception):
    def __init__(self, status, response):
        self.status = status
        self.response = response

    def __str__(self):
        return f"{self.status} from {self.response.real}"


@pytest.mark.parametrize(
    "error",
    [
        KeyError("cat"),
        ValueError(),
        FileNotFoundError(errno.ENOENT, "gone", "/a"),
        HttpError(502, 1j),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "bad"),
        RuntimeError("\ud800"),
    ],
)
def test_exception_is_restored_with_its_class_and_message(error):
    found = restored(error)
    assert isinstance(found, type(error))
    assert str(found) == str(error)
    assert getattr(found, "status", None) == getattr(error, "status", None)
    assert getattr(found, "errno", None) == getattr(error, "errno", None)


def test_class_that_was_made_at_run_time_and_is_missing_becomes_one_with_all_its_bases():
    mixed = type("Mixed", (KeyError, HttpError), {"__init__": KeyError.__init__})
    data = dump_error(mixed("a")).replace(b"Mixed", b"Gone")
    found = load_error(JournalEntry(data=data))
    assert (isinstance(found, KeyError), isinstance(found, HttpError), str(found)) == (True, True, "'a'")


def test_exception_group_is_restored_with_its_members():
    found = restored(ExceptionGroup("both", [KeyError("a"), ExceptionGroup("inner", [OSError("b")])]))
    assert repr(found) == "ExceptionGroup('both', [KeyError('a'), ExceptionGroup('inner', [OSError('b')])])"


def test_exception_of_an_unknown_class_becomes_its_nearest_known_class():
    data = dump_error(HttpError(1, 2)).replace(b"HttpError", b"Gone")
    assert type(load_error(JournalEntry(data=data))) is StepFailed
    data = dump_error(type("Missing", (KeyError,), {})("a")).replace(b"Missing", b"Gone")
    assert type(load_error(JournalEntry(data=data))) is KeyError


def test_exception_that_cannot_be_made_without_its_constructor_becomes_a_base_class():
    with pytest.raises(pydantic.ValidationError) as caught:
        Item()
    assert isinstance(restored(caught.value), ValueError)
