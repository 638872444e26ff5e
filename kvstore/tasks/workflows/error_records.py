"""Records an exception as JSON, and restores it in another process.

This file is in both raft/ and kvstore/tasks/workflows/, because the client package has no `raft`, and `raft` must not
import kvstore. A test keeps the two copies equal, so they may import only the standard library.

A record has these fields:

    classes       the full names of the exception's class and its ancestors, such as ["builtins.KeyError", ...]
    message       str(error)
    args          the arguments, or only the message if they are not all JSON data
    attributes    those attributes that are JSON data
    group         only for an ExceptionGroup: [its own message, the records of its members]
"""

import json
import sys
from collections import defaultdict, deque
from contextlib import suppress
from typing import Any, Final

MESSAGE_LENGTH_MAX: Final = 2000
VALUE_LENGTH_MAX: Final = 16 << 10  # an argument or attribute of an exception is not recorded if its JSON is longer
GROUP_DEPTH_MAX: Final = 2  # how many levels of nested exception groups are recorded with their members
GROUP_MEMBERS_MAX: Final = 10  # how many members of each group are recorded

_SYNTHETIC_MARK: Final = "_is_restored"  # an attribute of the classes that this module creates

_Record = dict[str, Any]
_ClassesByName = dict[str, list[type[Exception]]]  # classes that a library creates at run time may share a name


def dump_error(error: BaseException) -> bytes:
    """Encode the exception's classes, its message, and those of its arguments and attributes that are JSON data."""
    return json.dumps(_record(error, GROUP_DEPTH_MAX)).encode()


def _record(error: BaseException, levels_left: int) -> _Record:
    try:
        message = str(error)[:MESSAGE_LENGTH_MAX]
    except Exception:  # a broken __str__ must not hide the error
        message = ""

    record: _Record = {
        "classes": _ancestry(type(error)),
        "message": message,
        "args": error.args if _is_data(list(error.args)) else [message],
        "attributes": _data_attributes(error),
    }
    if isinstance(error, ExceptionGroup) and levels_left > 0:
        members = [_record(member, levels_left - 1) for member in error.exceptions[:GROUP_MEMBERS_MAX]]
        record["group"] = [error.message, members]
    return record


def _data_attributes(error: BaseException) -> dict[str, Any]:
    attributes = {}
    for name, value in vars(error).items():
        if not name.startswith("__") and _is_data(value):
            attributes[name] = value
    return attributes


def _is_data(value: object) -> bool:
    """Whether the value is small and comes back from JSON unchanged. A tuple, for example, would become a list."""
    with suppress(Exception):
        text = json.dumps(value)
        return len(text) <= VALUE_LENGTH_MAX and bool(json.loads(text) == value)
    return False


def restore_error(data: bytes, fallback: type[Exception]) -> Exception:
    """Restore a recorded exception, as an instance of all its classes that the program has loaded, or of `fallback`.

    No module is imported and no constructor runs, so a record cannot make the program run other code.
    """
    return _restore(json.loads(data), _loaded_classes(), fallback)


def _restore(record: _Record, loaded: _ClassesByName, fallback: type[Exception]) -> Exception:
    if "group" in record:
        message, member_records = record["group"]
        members = [_restore(member, loaded, fallback) for member in member_records]
        record = {**record, "args": [message, members]}

    classes = _matching_classes(record["classes"], loaded)
    bases = _most_derived(classes)
    if len(bases) > 1:
        # No loaded class inherits from all the others. Create one, so that an `except` for any of them matches.
        with suppress(Exception):
            return _instance_with_message(_subclass(bases, methods={}), record)

    # A class may refuse the recorded arguments. The next, more general class is then tried.
    for error_class in classes:
        with suppress(Exception):
            return _instance_with_message(error_class, record)

    class_name = record["classes"][0]
    return fallback(f"{class_name}: {record['message']}")


def _matching_classes(names: list[str], loaded: _ClassesByName) -> list[type[Exception]]:
    """Return a loaded class for each recorded name that has one, in the same order.

    A class matches if all its ancestors are in the record. Of several matches, the one that was found last is used.
    """
    recorded_names = set(names)
    classes = []
    for name in names:
        candidates = loaded.get(name)
        if not candidates:
            continue

        matches = [candidate for candidate in candidates if recorded_names.issuperset(_ancestry(candidate))]
        if matches:
            classes.append(matches[-1])
        elif _is_module_attribute(candidates[-1]):  # an ordinary class, which has gained a base since it was recorded
            classes.append(candidates[-1])
    return classes


def _is_module_attribute(error_class: type) -> bool:
    module = sys.modules.get(error_class.__module__)
    return getattr(module, error_class.__name__, None) is error_class


def _most_derived(classes: list[type[Exception]]) -> tuple[type[Exception], ...]:
    """Return the classes that have no subclass in the list, each of them once."""
    leaves = []
    for error_class in classes:
        has_subclass = any(issubclass(other, error_class) for other in classes if other is not error_class)
        if not has_subclass and error_class not in leaves:
            leaves.append(error_class)
    return tuple(leaves)


def _subclass(bases: tuple[type[Exception], ...], methods: dict[str, Any]) -> type[Exception]:
    """Create a subclass that has the name and the module of its first base."""
    first_base = bases[0]
    namespace = {**methods, "__module__": first_base.__module__, _SYNTHETIC_MARK: True}
    return type(first_base.__name__, bases, namespace)


def _instance_with_message(error_class: type[Exception], record: _Record) -> Exception:
    """Create an instance of the class whose `str` is the recorded message."""
    with suppress(Exception):
        error = _instance(error_class, record)
        if str(error) == record["message"]:
            return error

    # The class builds its message from something that was not recorded.
    with_fixed_message = _subclass((error_class,), methods={"__str__": lambda _: record["message"]})
    return _instance(with_fixed_message, record)


def _instance(error_class: type[Exception], record: _Record) -> Exception:
    """Create an instance without calling `__init__`."""
    error = error_class.__new__(error_class, *record["args"])
    error.args = tuple(record["args"])
    vars(error).update(record["attributes"])
    return error


def _loaded_classes() -> _ClassesByName:
    """Return all subclasses of Exception in this process, except those that this module has created."""
    by_name = defaultdict(list)
    unvisited = deque(Exception.__subclasses__())
    while unvisited:
        error_class = unvisited.popleft()
        unvisited.extend(type.__subclasses__(error_class))  # called on `type`, since a class may override it
        if _SYNTHETIC_MARK not in vars(error_class):
            by_name[_full_name(error_class)].append(error_class)
    return by_name


def _ancestry(error_class: type) -> list[str]:
    """Return the full names of the class and its ancestors, the most specific first."""
    return [_full_name(ancestor) for ancestor in error_class.__mro__]


def _full_name(error_class: type) -> str:
    return f"{error_class.__module__}.{error_class.__qualname__}"
