"""Tests the payloads that programs in other languages may send."""

import asyncio
from datetime import date
from typing import Any

import pytest

from kvstore.embedded import Member
from kvstore.pb.tasks_pb2 import Task
from kvstore.tasks import App, NonRetryable, TaskFailed, Worker
from kvstore.tasks.signature import Signature


def plain(*args: Any, **kwargs: Any) -> None: ...


def typed(*args: Any, day: date | None = None, **kwargs: Any) -> None: ...


@pytest.fixture(params=[plain, typed])
def signature(request: pytest.FixtureRequest) -> Signature:
    return Signature("greet", request.param)


@pytest.mark.parametrize(
    ("payload", "args", "kwargs"),
    [
        (b"", [], {}),
        (b' [["de"], {"loud": true}]\n', ["de"], {"loud": True}),
        (b'[["de"], {}, {"0": "chosen"}]', ["de"], {}),
        (b'[{}, {"loud": true}]', [], {"loud": True}),
        (b'["", {}]', [], {}),
        ('[["de"], {}]'.encode("utf-16"), ["de"], {}),
    ],
)
def test_valid_payload_is_decoded(signature: Signature, payload: bytes, args: list, kwargs: dict) -> None:
    assert signature.decode_arguments(payload) == (args, kwargs)


@pytest.mark.parametrize(
    "payload",
    [
        *(b'["de", {}]', b'[{"language": "de"}, {}]', b"[null, {}]", b"[0, {}]", b"[[], null]", b"[[], []]"),
        *(b"[]", b'[["de"]]', b"[[], {}, 1]", b"[[], {}, {}, {}]", b'{"args": [], "kwargs": {}}', b'"de"', b"null"),
        *(b"de", b"\xff", pytest.param(b"[" * 100_000, id="nested")),
    ],
)
def test_invalid_payload_is_refused(signature: Signature, payload: bytes) -> None:
    with pytest.raises(NonRetryable, match=r"task greet must be JSON of the form \[\[") as raised:
        signature.decode_arguments(payload)
    assert isinstance(raised.value, ValueError)
    assert len(str(raised.value)) < 1000


async def test_task_with_an_invalid_payload_is_dead_lettered_without_running() -> None:
    calls = []

    def greet(*args: str) -> None:
        calls.append(args)

    async def greet_async(*args: str) -> None:
        calls.append(args)

    with Member() as member:
        async with App(member.address) as app:
            app.task(name="thread")(greet)
            app.task(name="coroutine")(greet_async)
            app.workflow(name="workflow")(greet_async)
            tasks = [
                Task(id=name, name=name, payload=b'["de", {}]', is_workflow=name == "workflow")
                for name in app.functions
            ]
            await app.client.tasks.submit(tasks)
            await asyncio.wait_for(Worker(app, until_empty=True).run(), 60)
            for task in tasks:
                with pytest.raises(TaskFailed, match=r"""not b'\["de", {}\]'"""):
                    await app.handle(task.id).result(timeout=0)
                assert (await app.client.tasks.get(task.id)).attempt == 1
    assert calls == []
