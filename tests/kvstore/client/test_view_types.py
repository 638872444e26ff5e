"""How the keys of a view become an object."""

import sys
import traceback
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

import pydantic
import pytest

from kvstore.client.errors import InvalidValue
from kvstore.client.view_types import converter


@dataclass
class Server:
    port: int
    tags: set[str] = field(default_factory=set)


class Settings(pydantic.BaseModel):
    name: str = ""
    count: int = 0
    limit: int | None = 1
    debug: bool = False
    level: Literal[1, 2] = 1
    blob: bytes = b""
    hosts: Sequence[str] = ()
    by_number: dict[int, str] = {}
    db: Server | None = None
    servers: list[Server] | Server = []

    @pydantic.field_validator("name")
    @classmethod
    def _check(cls, name: str) -> str:
        if name == "crash":
            raise KeyError("a bug of the model")
        return name


convert = converter(b"app/", Settings)


@pytest.mark.parametrize(
    ("keys", "fields"),
    [
        ({"count": b"5", "debug": b"true", "unknown": b"x"}, {"count": 5, "debug": True}),
        ({"count": b"5\n", "debug": b"true\r\n"}, {"count": 5, "debug": True}),
        ({"name": b"2", "level": b"2"}, {"name": "2", "level": 2}),
        ({"name": b"null", "limit": b"null"}, {"name": "null", "limit": None}),
        ({"name": b"", "limit": b"", "db": b""}, {"limit": None}),
        ({"name": b'["a"]', "hosts": b'["a"]'}, {"name": '["a"]', "hosts": ["a"]}),
        ({"blob": b"\xff"}, {"blob": b"\xff"}),
        ({f"hosts/{n}": b"%d" % n for n in range(12)}, {"hosts": [str(n) for n in range(12)]}),
        ({"by_number/0": b"a"}, {"by_number": {0: "a"}}),
        ({"db/port": b"1", "db/tags": b"[]"}, {"db": Server(1)}),
        ({"db": b'{"port": 1}'}, {"db": Server(1)}),
        ({"servers/0/port": b"1", "servers/0/tags/0": b"a"}, {"servers": [Server(1, {"a"})]}),
        ({"servers/port": b"1", "servers/tags": b'["a"]'}, {"servers": Server(1, {"a"})}),
    ],
)
def test_the_type_decides_how_a_key_is_read(keys, fields):
    assert convert(keys) == Settings(**fields)


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"count": b"secret"}, "count: Input should be a valid integer"),
        ({"count": b"true"}, "count: Input should be a valid integer"),
        ({"debug": b"2\n"}, "debug: Input should be a valid boolean"),
        ({"count": b""}, "count: Input should be a valid integer"),
        ({"name": b"\xff"}, "name: Input should be a valid string"),
        ({"hosts": b"secret"}, "hosts: "),
        ({"hosts/0": b"a", "hosts/2": b"secret"}, "hosts: "),
        ({"hosts": b"[" * 100_000}, "while decoding a JSON array"),
        ({"db/tags": b'["secret"]'}, "db/port: Field required"),
        ({"db": b"secret", "db/port": b"1"}, "db/port is below a key that has a value"),
        ({"name": b"crash"}, "a bug of the model"),
    ],
)
def test_a_misfit_names_the_key_and_not_the_value(keys, reason):
    with pytest.raises(InvalidValue, match="the keys under b'app/' do not fit") as raised:
        convert(keys)
    assert reason in str(raised.value)
    assert "secret" not in "".join(traceback.format_exception(raised.value))


def test_a_prefix_without_a_final_slash_is_refused():
    with pytest.raises(ValueError, match="must end with '/'"):
        converter(b"app", Settings)


def test_missing_pydantic_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "pydantic", None)
    with pytest.raises(ImportError, match="pip install pydantic"):
        converter(b"app/", Server)
