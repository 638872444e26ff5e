"""The errors that are stored for tasks, steps, runs and messages."""

import asyncio
import re

import pytest

from kvstore.client.tracebacks import LEFT_OUT, stored_error
from kvstore.common.queues.task_rules import ERROR_LENGTH_MAX
from kvstore.tasks import App, TaskFailed
from kvstore.tasks.workflows import step
from kvstore.tasks.workflows.testing import InlineRun


def ping(depth: int) -> None:
    if not depth:
        raise ValueError("declined")
    pong(depth)


def pong(depth: int) -> None:
    ping(depth - 1)


async def charge(depth: int) -> None:
    await asyncio.wait_for(fail(depth), 60)


async def fail(depth: int) -> None:
    ping(depth)


@pytest.mark.parametrize("depth", [0, 100])
def test_error_of_a_run_has_only_whole_frames_of_the_user(depth: int) -> None:
    @App().workflow
    async def order() -> None:
        await step.using(retries=0)(charge, depth)

    with pytest.raises(TaskFailed) as raised:
        InlineRun().run(order)
    error = str(raised.value)
    assert set(re.findall(r'File "(.*)"', error)) == {__file__}
    assert re.findall(r", in (\w+)", error)[:2] == ["order", "charge"]
    assert error.endswith('raise ValueError("declined")\nValueError: declined\n')
    assert len(error) <= ERROR_LENGTH_MAX
    assert (LEFT_OUT in error) == bool(depth)
    assert error.count('  File "') == len(re.findall(r'^  File ".*", line \d+, in \w+\n    \S', error, re.MULTILINE))


@pytest.mark.parametrize("note", ["", "a line\n" * 2000])
def test_line_of_the_exception_survives_a_long_message_and_long_notes(note: str) -> None:
    error = KeyError("x" * 10_000)
    error.add_note(note)
    with pytest.raises(ValueError, match="declined") as cause:
        ping(100)
    error.__cause__ = cause.value
    stored = stored_error(error)
    assert "\nKeyError: 'xxx" in stored
    assert len(stored) <= ERROR_LENGTH_MAX
