"""What the readers of all formats share: their options, and the records and problems that they yield."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TypeAlias

from kvstore.kvctl.copying import Warnings


class Format(StrEnum):
    JSONL = "jsonl"
    ETCD = "etcd"
    CONSUL = "consul"
    JSON = "json"
    YAML = "yaml"
    TOML = "toml"
    ENV = "env"
    CSV = "csv"
    ENV_PYTHON = "env-python"
    ENV_NODE = "env-node"
    PROPERTIES = "properties"


class Leased(StrEnum):
    """What to do with keys that have a lease, which a copy cannot have."""

    KEEP = "keep"
    SKIP = "skip"


@dataclass(frozen=True, slots=True)
class Record:
    location: str  # where the record is in the source, such as "line 7"
    key: bytes  # without the --prefix of the import
    value: bytes
    deadline: float | None = None  # when the key expires, in seconds since 1970
    is_leased: bool = False


@dataclass(frozen=True, slots=True)
class Problem:
    """An invalid record. Unlike `Unreadable`, it does not prevent reading the records after it."""

    location: str
    cause: str
    is_collision: bool = False  # the record is valid, but a later one has the same key


Records: TypeAlias = Iterator[Record | Problem]


class Unreadable(ValueError):
    """The source as a whole cannot be read. The message has the line, if there is one, and the cause."""


@dataclass(slots=True)
class Reading:
    """The user's options for reading a source, and the warnings that were printed about it."""

    format: Format | None = None  # None until it is detected, unless --format is given
    encoding: str = ""  # of a file without a byte order mark; UTF-8 if empty
    separator: str = "/"  # joins the levels of a nested document in a key
    key_column: str = ""  # a CSV column's name or number; found in the header if empty
    value_column: str = ""
    base64: bool | None = None  # None if neither --base64 nor --no-base64 is given
    leased: Leased = Leased.SKIP
    allow_empty: bool = False
    document: int | None = None  # which document of the file to import, counted from 1
    warn: Warnings = field(default_factory=Warnings)


def text_record(location: str, key: str, value: str | bytes) -> Record | Problem:
    try:
        return Record(location, key.encode(), value.encode() if isinstance(value, str) else value)
    except UnicodeEncodeError:
        return Problem(location, "an escape sequence is half of a surrogate pair, which is not text")
