"""Tests the blocking client's background event loop, and how a fork affects that loop and idempotency keys."""

import asyncio
import concurrent.futures
import contextvars
import os
import subprocess
import sys
import time
from types import ModuleType

import pytest

from kvstore.client.background_loop import loop_thread, new_loop
from kvstore.client.calls.idempotency import KeySource

FORK_AFTER_A_LOOKUP = """
import asyncio, os, socket, sys
from kvstore.client.background_loop import loop_thread
from kvstore.rpc.address import connect

listener = socket.create_server(("127.0.0.1", 0))
loop_thread().run(connect(f"localhost:{listener.getsockname()[1]}", asyncio.Protocol))
if os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.slow
def test_a_forked_child_exits_cleanly_after_its_parent_resolved_a_name() -> None:
    subprocess.run([sys.executable, "-c", FORK_AFTER_A_LOOKUP], timeout=60, check=True)


@pytest.mark.parametrize(("name", "module"), [("gevent", ModuleType("gevent")), ("uvloop", None)])
def test_plain_asyncio_loop_is_used_under_gevent_or_if_uvloop_is_missing(
    monkeypatch: pytest.MonkeyPatch, name: str, module: ModuleType | None
) -> None:
    monkeypatch.setitem(sys.modules, name, module)
    loop = new_loop()
    loop.close()
    assert isinstance(loop, asyncio.BaseEventLoop)


@pytest.mark.parametrize(
    ("raised", "seen"), [(SystemExit, SystemExit), (asyncio.CancelledError, concurrent.futures.CancelledError)]
)
def test_any_exception_reaches_the_caller_and_the_loop_keeps_running(
    raised: type[BaseException], seen: type[BaseException]
) -> None:
    async def fail() -> None:
        raise raised

    with pytest.raises(seen):
        loop_thread().run(fail())
    assert loop_thread().call(lambda: 1) == 1


def test_call_sees_the_context_variables_of_its_caller() -> None:
    variable = contextvars.ContextVar[str]("variable")
    variable.set("mine")
    assert loop_thread().call(variable.get) == "mine"


@pytest.mark.slow
def test_idempotency_keys_are_unique_within_a_millisecond_even_after_a_fork(monkeypatch: pytest.MonkeyPatch) -> None:
    source = KeySource()
    (reading, writing) = os.pipe()
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: 1.0)
        keys = [source.new_key()]
        child = os.fork()
        if child == 0:
            os.write(writing, source.new_key().encode())
            os._exit(0)
        keys += [source.new_key() for _ in range(100)]
    os.waitpid(child, 0)
    os.close(writing)
    with open(reading) as pipe:
        keys.append(pipe.read())
    assert len(set(keys)) == 102
    assert all(key.startswith("@0000000003e8.") for key in keys)
