"""Converts single values that JSON lacks: bytes, enums, times, decimals, UUIDs and paths."""

from base64 import b64decode, b64encode
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

# The field name that marks base64-encoded bytes. Older programs pass a plain str for bytes, so the marker is needed.
_BYTES: Final = "$base64"


def encode_scalar(value: Any, kind: type) -> Any:
    """Return JSON data for a value of the class `kind`. A value of another class is left unchanged."""
    if kind in (bytes, bytearray) and isinstance(value, bytes | bytearray):
        return {_BYTES: b64encode(value).decode()}
    if not isinstance(value, kind):
        return value
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        return value.total_seconds()
    return str(value) if isinstance(value, Decimal | UUID | PurePath) else value


def decode_scalar(data: Any, kind: type[Any]) -> Any:
    """Return the value of the class `kind`. For a class that needs no conversion, that is `data` itself."""
    if kind in (bytes, bytearray) and isinstance(data, dict):
        return kind(b64decode(data[_BYTES], validate=True))
    if issubclass(kind, Enum):
        return kind(tuple(data) if isinstance(data, list) else data)  # JSON has turned a tuple into a list
    if issubclass(kind, datetime | date | time):
        return kind.fromisoformat(data)
    if issubclass(kind, timedelta):
        return kind(seconds=data)
    if issubclass(kind, Decimal | UUID):
        try:
            return kind(str(data))
        except ArithmeticError, ValueError:
            raise ValueError(f"{data!r} is not a {kind.__name__}") from None
    return kind(data) if issubclass(kind, PurePath) else data
