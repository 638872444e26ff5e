"""Records an exception as JSON, and restores it in another process.

This file is in both raft/ and kvstore/tasks/workflows/, because the client package has no `raft`, and `raft` must not
import kvstore. A test keeps the two copies equal, so they may import only the standard library.
"""

import json
import sys
from collections import defaultdict
from contextlib import suppress
from typing import Any, Final

MESSAGE_LENGTH_MAX: Final = 2000
VALUE_LENGTH_MAX: Final = 16 << 10  # an argument or attribute of an exception is not recorded if its JSON is longer
GROUP_DEPTH_MAX, GROUP_MEMBERS_MAX = 2, 10  # the part of an exception group that is recorded


def dump_error(error: BaseException) -> bytes:
    """Encode the exception's classes, its message, and those of its arguments and attributes that are JSON data."""
    return json.dumps(_record(error, GROUP_DEPTH_MAX)).encode()


def _record(error: BaseException, depth: int) -> dict[str, Any]:
    try:
        message = str(error)[:MESSAGE_LENGTH_MAX]
    except Exception:
        message = ""
    recorded: dict[str, Any] = {
        "classes": [_name(kind) for kind in type(error).__mro__],
        "message": message,
        "args": error.args if _is_data(list(error.args)) else [message],
        "attributes": {name: value for name, value in vars(error).items() if name[:2] != "__" and _is_data(value)},
    }
    if isinstance(error, ExceptionGroup) and depth:
        recorded["group"] = [error.message, [_record(one, depth - 1) for one in error.exceptions[:GROUP_MEMBERS_MAX]]]
    return recorded


def restore_error(data: bytes, fallback: type[Exception]) -> Exception:
    """Restore a recorded exception, as an instance of all its classes that the program has loaded, or of `fallback`.

    No module is imported and no constructor runs, so a record cannot make the program run other code.
    """
    return _load(json.loads(data), _exception_classes(), fallback)


def _load(recorded: dict[str, Any], loaded: dict[str, list[type[Exception]]], fallback: type[Exception]) -> Exception:
    if "group" in recorded:
        message, members = recorded["group"]
        recorded = {**recorded, "args": [message, [_load(one, loaded, fallback) for one in members]]}
    # Classes that a library makes at run time may share their name, or be missing in this process.
    names = set(recorded["classes"])
    kinds = []
    for name in filter(loaded.__contains__, recorded["classes"]):
        fitting = [one for one in loaded[name] if names.issuperset(map(_name, one.__mro__))]
        kinds += fitting[-1:] or [
            one for one in loaded[name][-1:] if getattr(sys.modules.get(one.__module__), one.__name__, None) is one
        ]
    bases = tuple(
        dict.fromkeys(one for one in kinds if not any(other is not one and issubclass(other, one) for other in kinds))
    )
    if len(bases) > 1:
        with suppress(Exception):
            return _restore(_subclass(bases, {}), recorded)
    for kind in kinds:
        with suppress(Exception):
            return _restore(kind, recorded)
    return fallback(f"{recorded['classes'][0]}: {recorded['message']}")


def _subclass(bases: tuple[type[Exception], ...], members: dict[str, Any]) -> type[Exception]:
    return type(bases[0].__name__, bases, {**members, "__module__": bases[0].__module__, "_is_restored": True})


def _restore(kind: type[Exception], recorded: dict[str, Any]) -> Exception:
    def make(kind: type[Exception]) -> Exception:
        error = kind.__new__(kind, *recorded["args"])
        error.args = tuple(recorded["args"])
        vars(error).update(recorded["attributes"])
        return error

    with suppress(Exception):
        if str(error := make(kind)) == recorded["message"]:
            return error
    # The class builds its message from something that was not recorded.
    return make(_subclass((kind,), {"__str__": lambda _: recorded["message"]}))


def _exception_classes() -> dict[str, list[type[Exception]]]:
    found = Exception.__subclasses__()
    by_name = defaultdict(list)
    for kind in found:
        found += type.__subclasses__(kind)
        if "_is_restored" not in vars(kind):
            by_name[_name(kind)].append(kind)
    return by_name


def _name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _is_data(value: object) -> bool:
    with suppress(Exception):
        text = json.dumps(value)
        return len(text) <= VALUE_LENGTH_MAX and bool(json.loads(text) == value)
    return False
