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
# The part of an exception group that is recorded
GROUP_DEPTH_MAX: Final = 2
GROUP_MEMBERS_MAX: Final = 10


def dump_error(error: BaseException) -> bytes:
    """Encode the exception's classes, its message, and those of its arguments and attributes that are JSON data."""
    return json.dumps(_record(error, GROUP_DEPTH_MAX)).encode()


def _record(error: BaseException, depth: int) -> dict[str, Any]:
    """Return an exception as JSON data. `depth` is how many levels of exception groups to include."""
    try:
        message = str(error)[:MESSAGE_LENGTH_MAX]
    except Exception:
        message = ""
    attributes = {name: value for name, value in vars(error).items() if not name.startswith("__") and _is_data(value)}
    recorded: dict[str, Any] = {
        "classes": [_name(kind) for kind in type(error).__mro__],  # its own class, and then the bases
        "message": message,
        "args": error.args if _is_data(list(error.args)) else [message],
        "attributes": attributes,
    }
    if isinstance(error, ExceptionGroup) and depth:
        members = [_record(member, depth - 1) for member in error.exceptions[:GROUP_MEMBERS_MAX]]
        recorded["group"] = [error.message, members]
    return recorded


def restore_error(data: bytes, fallback: type[Exception]) -> Exception:
    """Restore a recorded exception, as an instance of all its classes that the program has loaded, or of `fallback`.

    No module is imported and no constructor runs, so a record cannot make the program run other code.
    """
    return _load(json.loads(data), _exception_classes(), fallback)


def _load(recorded: dict[str, Any], loaded: dict[str, list[type[Exception]]], fallback: type[Exception]) -> Exception:
    if "group" in recorded:
        message, members = recorded["group"]
        exceptions = [_load(member, loaded, fallback) for member in members]
        recorded = {**recorded, "args": [message, exceptions]}

    kinds = _find_classes(recorded["classes"], loaded)
    bases = _most_derived(kinds)
    if len(bases) > 1:  # no loaded class combines them, so make one that each of their `except` clauses catches
        with suppress(Exception):
            return _restore(_subclass(bases, members={}), recorded)
    for kind in kinds:
        with suppress(Exception):
            return _restore(kind, recorded)
    return fallback(f"{recorded['classes'][0]}: {recorded['message']}")


def _find_classes(names: list[str], loaded: dict[str, list[type[Exception]]]) -> list[type[Exception]]:
    """Return a loaded class for each recorded name that has one.

    Classes that a library makes at run time may share their name. The last one whose bases are all recorded is taken.
    If there is none, the bases may have changed, and the last class counts if its module has it under that name.
    """
    recorded_names = set(names)
    kinds = []
    for name in names:
        if name not in loaded:
            continue
        candidates = loaded[name]
        fitting = [kind for kind in candidates if recorded_names.issuperset(map(_name, kind.__mro__))]
        if fitting:
            kinds.append(fitting[-1])
        elif _is_in_its_module(candidates[-1]):
            kinds.append(candidates[-1])
    return kinds


def _is_in_its_module(kind: type) -> bool:
    module = sys.modules.get(kind.__module__)
    return getattr(module, kind.__name__, None) is kind


def _most_derived(kinds: list[type[Exception]]) -> tuple[type[Exception], ...]:
    """Return the classes that are not a base of another one, each once."""
    derived = []
    for kind in kinds:
        is_base = any(other is not kind and issubclass(other, kind) for other in kinds)
        if not is_base and kind not in derived:
            derived.append(kind)
    return tuple(derived)


def _subclass(bases: tuple[type[Exception], ...], members: dict[str, Any]) -> type[Exception]:
    """Make a class with the name of its first base. It is marked, so that `_exception_classes` skips it."""
    return type(bases[0].__name__, bases, {**members, "__module__": bases[0].__module__, "_is_restored": True})


def _restore(kind: type[Exception], recorded: dict[str, Any]) -> Exception:
    def make(kind: type[Exception]) -> Exception:
        error = kind.__new__(kind, *recorded["args"])
        error.args = tuple(recorded["args"])
        vars(error).update(recorded["attributes"])
        return error

    with suppress(Exception):
        error = make(kind)
        if str(error) == recorded["message"]:
            return error
    # The class builds its message from something that was not recorded.
    return make(_subclass((kind,), {"__str__": lambda _: recorded["message"]}))


def _exception_classes() -> dict[str, list[type[Exception]]]:
    """Return all exception classes that the program has loaded, by their full name."""
    classes = Exception.__subclasses__()
    by_name = defaultdict(list)
    for kind in classes:
        classes += type.__subclasses__(kind)  # the loop visits these too
        if "_is_restored" not in vars(kind):
            by_name[_name(kind)].append(kind)
    return by_name


def _name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _is_data(value: object) -> bool:
    """Whether a value is small, and comes back from JSON unchanged. A tuple, for example, does not."""
    with suppress(Exception):
        text = json.dumps(value)
        return len(text) <= VALUE_LENGTH_MAX and bool(json.loads(text) == value)
    return False
