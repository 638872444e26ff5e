"""State, the base class of the object that a Member replicates, and the encoding of values as bytes or JSON."""

import json
import re
import sys
from abc import ABC, abstractmethod
from collections.abc import MutableMapping, MutableSequence, MutableSet
from contextlib import suppress
from typing import Any, Final

from raft.error_records import VALUE_LENGTH_MAX, dump_error, restore_error
from raft.errors import RaftError

_to_json: Final = json.JSONEncoder(separators=(",", ":"), allow_nan=False).encode
_from_json: Final = json.JSONDecoder().raw_decode
_SCALARS: Final = frozenset({str, int, float, bool, type(None)})
# How deep `json` can go depends on the stack and on the version of Python. In 3.11 it stops before 1,000 levels.
_DEPTH_MAX: Final = 900
_LIKE_OTHER_KEY: Final = re.compile(rb'"(?:[-\d][-+.e\d]*|true|false|null)":')


class State(ABC):
    """A replicated object. Every member has its own instance, and applies the same commands in the same order."""

    @abstractmethod
    def apply(self, command: Any) -> Any:
        """Change the state and return the result. The effect must depend only on the state and the command."""

    def dump(self) -> Any:
        """Return the whole state as bytes or as a JSON value. By default, that is the instance's attributes."""
        for kind in type(self).__mro__:
            for name, value in vars(kind).items():
                if _keeps_state_elsewhere(name, value):
                    raise TypeError(f"{kind.__name__}.{name} would not be saved; create attributes in __init__")
        _check_exact(vars(self), type(self).__name__, set())
        return vars(self)

    def restore(self, dump: Any) -> None:
        """Replace the state with the result of `dump`, which may come from another member."""
        vars(self).update(dump)

    def digest(self) -> Any:
        """Return bytes or JSON to compare instead of the dump. Override this if equal states can dump differently.

        If that takes long, return a function that computes it from a copy. It runs in a thread, while commands go on.
        """
        return None


def _keeps_state_elsewhere(name: str, value: Any) -> bool:
    """Return whether this attribute of a class holds state outside the instance's `__dict__`."""
    if name == "__slots__":
        return bool(value)
    if name.isupper() or name.startswith("__"):
        return False
    return isinstance(value, MutableMapping | MutableSequence | MutableSet)


def _check_exact(value: Any, where: str, seen: set[int]) -> None:
    """Raise TypeError unless JSON restores exactly this value. `where` names the attribute that contains it."""
    if type(value) not in {dict, list} or id(value) in seen:
        what = "a container that is referenced twice" if id(value) in seen else f"a {type(value).__name__}"
        raise TypeError(f"JSON cannot restore {what} in {where}; override dump and restore")
    if type(value) is dict and not {str}.issuperset(map(type, value)):
        raise TypeError(f"JSON would change a key into a string in {where}; override dump and restore")
    is_root = not seen
    seen.add(id(value))
    for name, item in value.items() if type(value) is dict else enumerate(value):
        if type(item) not in _SCALARS:
            _check_exact(item, f"{where}.{name}" if is_root else where, seen)


def encode(value: Any) -> bytes:
    """Encode bytes or a JSON value. Raises TypeError or ValueError for anything else."""
    # None and integers are the most common results, and the JSON encoder would take ten times as long.
    if value is None:
        return b"jnull"
    if type(value) is int:
        return b"j%d" % value
    if isinstance(value, bytes | bytearray | memoryview):
        return b"b" + value
    return b"j" + _to_json(value).encode()


def encode_command(value: Any) -> bytes:
    """Like `encode`, but also raise TypeError if a key of a dict would come back as a string."""
    data = encode(value)
    if len(data) > 2 * _DEPTH_MAX and _is_too_deep(value, data):  # only some members might be able to decode it
        raise ValueError(f"the command is nested more than {_DEPTH_MAX} levels deep")
    if changes_keys(value, data):
        raise TypeError("JSON would turn a key of the command into a string; use str(key), or a list of pairs")
    return data


def _is_too_deep(value: Any, encoded: bytes) -> bool:
    if encoded.startswith(b"b") or encoded.count(b"[") + encoded.count(b"{") <= _DEPTH_MAX:
        return False
    level = [value]
    for _ in range(_DEPTH_MAX + 1):
        containers = [one for one in level if isinstance(one, dict | list | tuple)]
        if not containers:
            return False
        level = [item for one in containers for item in (one.values() if isinstance(one, dict) else one)]
    return True


def changes_keys(value: Any, encoded: bytes | None = None) -> bool:
    """Whether JSON turns a key in `value` into a string. With `encoded`, most values need not be traversed."""
    if not isinstance(value, dict | list | tuple):
        return False
    if encoded and not _LIKE_OTHER_KEY.search(encoded):
        return False
    if isinstance(value, dict):
        return any(not isinstance(key, str) or changes_keys(item) for key, item in value.items())
    return any(map(changes_keys, value))


def decode(data: bytes) -> Any:
    return data[1:] if data.startswith(b"b") else _from_json(data.decode(), 1)[0]


def encode_error(error: Exception) -> bytes:
    """Encode the class and `args` on one line, which is all that earlier releases read, and the details on a second."""
    name = [type(error).__module__, type(error).__qualname__]
    brief = _to_json([*name, []])
    details = b""
    with suppress(Exception):  # applying must not fail, whatever the exception holds
        brief = _to_json([*name, [a if isinstance(a, str | int | None) else repr(a) for a in error.args]])
        details = b"\n" + dump_error(error)
    return b"e" + brief.encode() + details


def decode_error(data: bytes) -> Exception:
    """Rebuild an exception. This imports no module and calls no `__init__`."""
    module, name, args = decode(data)
    if details := data.partition(b"\n")[2]:
        error = restore_error(details, RaftError)
        # In place of arguments that are too long or not JSON, the details have the beginning of the message.
        if type(error) is not RaftError and len(error.args) == 1 and (args[1:] or len(str(args)) > VALUE_LENGTH_MAX):
            error.args = tuple(args)
        return error
    kind: Any = sys.modules.get(module)
    for part in name.split("."):
        kind = getattr(kind, part, None)
    if not (isinstance(kind, type) and issubclass(kind, Exception)) or issubclass(kind, BaseExceptionGroup):
        return RaftError(f"the command raised {module}.{name}{tuple(args)}")
    error = kind.__new__(kind)
    error.args = tuple(args)
    return error
