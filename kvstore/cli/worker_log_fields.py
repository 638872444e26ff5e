"""The structlog processor that adds an app's own fields to the lines of a worker's log.

Inside a task, `logging.info("paid", extra={"order": 7})` gives a line with the fields order, task, name and attempt.
As everywhere in structlog, an event is a dict of fields, and its message is the field "event".
"""

import json
import logging
import sys
from contextlib import suppress
from typing import Any, Final

# The attributes that `logging`, structlog and kvstore give a record. All others come from the caller's `extra`.
_STANDARD_RECORD_FIELDS: Final = {
    *vars(logging.makeLogRecord({})),
    *("message", "asctime", "_logger", "_name", "kvstore_task_id", "kvstore_task_name", "kvstore_task_attempt"),
}
_MESSAGE_KEYS: Final = ("event", "msg", "message")  # where an app's JSON line may have its message


def add_fields(_logger: object, _method: str, event: Any) -> Any:
    """Add the record's `extra` fields and the running task to a log event. The event's own fields take precedence."""
    record = event["_record"]
    extra = _extra_fields(record)
    if getattr(record, "kvstore_task_id", ""):
        extra.update(task=record.kvstore_task_id, name=record.kvstore_task_name, attempt=record.kvstore_task_attempt)
    return extra | _unpack_json_message(event)


def _extra_fields(record: logging.LogRecord) -> dict[str, Any]:
    """Return the fields that the caller passed as `extra`, in a form that can be rendered as JSON."""
    extra = {key: value for key, value in vars(record).items() if key not in _STANDARD_RECORD_FIELDS}
    try:
        json.dumps(extra, default=repr)
    except (TypeError, ValueError):  # the line must be logged even if `extra` has a cycle or a non-JSON key
        return {str(key): repr(value) for key, value in extra.items()}
    return extra


def _unpack_json_message(event: dict[str, Any]) -> dict[str, Any]:
    """If the app's own structlog configuration has rendered the message as JSON, return its fields instead.

    For example, the message '{"event": "paid", "order": 7}' becomes the message "paid" with the field order=7.
    """
    text = event["event"]
    if not isinstance(text, str) or not text.startswith("{"):
        return event

    app_fields = _parse_json_object(text)
    message_key = next((key for key in _MESSAGE_KEYS if key in app_fields), None)
    if message_key is None:
        return event

    message = app_fields.pop(message_key)
    app_fields.pop("exc_info", None)  # the renderer would attach the current exception, not the logged one
    if _is_stderr_a_terminal():
        _stringify_tracebacks(app_fields)

    unpacked = app_fields | event  # where both have a field, such as the level, the worker's value wins
    unpacked["event"] = message
    return unpacked


def _parse_json_object(text: str) -> dict[str, Any]:
    """Return the fields of a JSON object. Invalid JSON has none."""
    try:
        fields: dict[str, Any] = json.loads(text)
    except (ValueError, RecursionError):  # invalid, or nested too deeply
        return {}
    return fields


def _is_stderr_a_terminal() -> bool:
    try:
        return sys.stderr.isatty()
    except ValueError:  # stderr is closed
        return False


def _stringify_tracebacks(fields: dict[str, Any]) -> None:
    """Turn structured tracebacks into strings, which the renderer for terminals requires."""
    with suppress(RecursionError):  # a value may be nested too deeply for `str`
        fields.update({name: str(fields[name]) for name in ("exception", "stack") if name in fields})
