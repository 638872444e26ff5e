"""State, the base class of the object that a Member replicates, and the encoding of values as bytes or JSON."""

import json
import sys
from abc import ABC, abstractmethod
from typing import Any, Final

from raft.errors import RaftError

_to_json: Final = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode


class State(ABC):
    """A replicated object. Every member has its own instance, and applies the same commands in the same order."""

    @abstractmethod
    def apply(self, command: Any) -> Any:
        """Change the state and return the result. The effect must depend only on the state and the command."""

    def dump(self) -> Any:
        """Return the whole state as bytes or as a JSON value. By default, that is the instance's attributes."""
        return vars(self)

    def restore(self, dump: Any) -> None:
        """Replace the state with the result of `dump`, which may come from another member."""
        vars(self).update(dump)

    def digest(self) -> Any:
        """Return bytes or a JSON value for members to compare, if equal states can have different dumps."""
        return None


def encode(value: Any) -> bytes:
    """Encode bytes or a JSON value. Raises TypeError or ValueError for anything else."""
    return b"b" + value if isinstance(value, bytes | bytearray | memoryview) else b"j" + _to_json(value).encode()


def decode(data: bytes) -> Any:
    return data[1:] if data.startswith(b"b") else json.loads(data[1:].decode())


def encode_dump(state: State) -> bytes:
    """Encode the state. Raises TypeError if a member that restores it would get a different state."""
    dump = state.dump()
    try:
        data = encode(dump)
        if data.startswith(b"j") and decode(data) != dump:
            raise TypeError("JSON would change a tuple into a list, or a key into a string")
    except (TypeError, ValueError) as error:
        raise TypeError(f"{type(state).__name__}.dump() must return bytes or a JSON value: {error}") from error
    return data


def encode_error(error: Exception) -> bytes:
    args = [arg if isinstance(arg, str | int | None) else repr(arg) for arg in error.args]
    return b"e" + _to_json([type(error).__module__, type(error).__qualname__, args]).encode()


def decode_error(data: bytes) -> Exception:
    """Rebuild an exception from its class and `args`. This imports no module and calls no `__init__`."""
    module, name, args = decode(data)
    kind: Any = sys.modules.get(module)
    for part in name.split("."):
        kind = getattr(kind, part, None)
    if not (isinstance(kind, type) and issubclass(kind, Exception)) or issubclass(kind, BaseExceptionGroup):
        return RaftError(f"the command raised {module}.{name}{tuple(args)}")
    error = kind.__new__(kind)
    error.args = tuple(args)
    return error
