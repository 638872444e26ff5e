"""Reads the arguments in a task's payload. It imports no protobuf, so that kvctl starts quickly."""

import json
from contextlib import suppress
from typing import Any


def call_arguments(payload: bytes) -> tuple[list[Any], dict[str, Any]] | None:
    """Return a task's positional and keyword arguments, or None if the payload has another format.

    The keyword "django.tasks" holds the data of the Django backend, and is left out.
    """
    with suppress(ValueError, RecursionError):
        match json.loads(payload or b"[[],{}]"):
            case [list(positional), dict(named), *_]:
                return positional, {name: value for name, value in named.items() if name != "django.tasks"}
    return None
