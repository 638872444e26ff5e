"""Runs inside each checked process. It records warnings in a shared file, wherever the process sends its own log."""

import json
import logging
import os
import sys
import threading
import warnings
from typing import Any

FILE_VARIABLE = "RECORDED_WARNINGS_FILE"
UNCAUGHT = "uncaught"  # stands in place of a logger's name


def install() -> None:
    """Turn Python's warnings into errors and begin to record, if the environment names a file."""
    path = os.environ.get(FILE_VARIABLE)
    if path is None:
        return
    create_record = logging.getLogRecordFactory()

    def write(line: str) -> None:
        with open(path, "a") as file:
            file.write(json.dumps(line) + "\n")

    def create_and_write_record(*arguments: Any, **options: Any) -> logging.LogRecord:
        record = create_record(*arguments, **options)
        # A copy that `logging.makeLogRecord` creates has no level yet.
        if record.levelno is not None and record.levelno >= logging.WARNING:
            write(describe(record))
        return record

    def write_uncaught(failure: Any) -> None:
        """An error in a finalizer or in a thread does not change the exit code."""
        write(f"{UNCAUGHT}: {failure.exc_value!r} in {sys.argv[:3]}")

    warnings.simplefilter("error")
    logging.setLogRecordFactory(create_and_write_record)
    sys.unraisablehook = write_uncaught
    threading.excepthook = write_uncaught


def describe(record: logging.LogRecord) -> str:
    return f"{record.name}: {record.getMessage()}"
