"""Adds the running task to the records of `logging`, so that any handler's format can name it.

A record's `kvstore_task_` attributes are empty or 0 outside a task, which includes a `threading.Thread` that a task
starts. Processes other than workers and their children do not have them.
"""

import logging
from functools import cache
from typing import Any

from kvstore.tasks.change import running


@cache
def label_records() -> None:
    """Add the running task's id, name and attempt number to every log record.

    The attributes have a prefix, because `logging` raises an error if a key of `extra` is already an attribute.
    """
    make_record = logging.getLogRecordFactory()

    def labelled(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make_record(*args, **kwargs)
        attempt = running.get(None)
        record.kvstore_task_id = attempt.id if attempt else ""
        record.kvstore_task_name = attempt.name if attempt else ""
        record.kvstore_task_attempt = attempt.number if attempt else 0
        return record

    logging.setLogRecordFactory(labelled)
