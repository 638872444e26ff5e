"""Adds the running task to the records of `logging`, so that any handler's format can name it."""

import logging
from functools import cache
from typing import Any

from kvstore.tasks.change import running


@cache
def label_records() -> None:
    """Add the running task's id, name and attempt number to every log record.

    The attributes have a prefix, because `logging` raises an error if a key of `extra` is already an attribute.
    """
    make = logging.getLogRecordFactory()

    def labelled(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make(*args, **kwargs)
        attempt = running.get(None)
        values = ("", "", 0) if attempt is None else (attempt.id, attempt.name, attempt.number)
        record.kvstore_task_id, record.kvstore_task_name, record.kvstore_task_attempt = values
        return record

    logging.setLogRecordFactory(labelled)
