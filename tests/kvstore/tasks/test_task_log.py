"""The worker's routine lines go to any structlog logger that an app may have configured."""

import io
import json
from types import SimpleNamespace

import structlog

from kvstore.tasks.worker.task_log import TaskLog


def test_a_logger_that_cannot_tell_its_level_gets_every_line() -> None:
    """An app has this one if it replaces the logger factory of `kvstore worker`, and keeps the wrapper class."""
    output = io.StringIO()
    logger = structlog.stdlib.BoundLogger(structlog.PrintLogger(output), [structlog.processors.JSONRenderer()], {})
    task = SimpleNamespace(id="7", name="pay", queue="default")

    TaskLog(logger).started(SimpleNamespace(task=task, assignment=SimpleNamespace(number=1), started_at=0))

    assert json.loads(output.getvalue())["event"] == "task started"
