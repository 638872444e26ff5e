"""Tests a blocking client that is closed during iteration, garbage-collected, or still open when the program exits."""

import gc
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from kvstore.client import SyncClient, errors
from kvstore.embedded import Member
from tests.support.waiting import wait_for

LEFT_OPEN = """
import sys
from kvstore.client import SyncClient

def messages():
    with SyncClient(sys.argv[1]) as client, client.consume("left", topic="left") as consumer:
        client.publish("left", "1")
        yield from consumer

unfinished = messages()
next(unfinished)
"""

# The process sleeps in C after the interpreter has shut down, so that a timer of the event loop fires at that point.
SLOW_EXIT = """
import atexit, ctypes, os, sys, threading, time
from kvstore.client import SyncClient
from kvstore.client.background_loop import loop_thread

libc = ctypes.CDLL(None)
libc["__cxa_atexit"](libc.usleep, ctypes.c_void_p(600_000), None)

def connect():
    client, loop = SyncClient(sys.argv[1]), loop_thread().loop
    client.put("exit", "1")
    for step in range(1, 20):
        loop.call_soon_threadsafe(loop.call_later, step * 0.4, int)
    time.sleep(0.05)  # a loop that is still busy at exit cannot crash
    return client
"""
CALLS_IN_A_DAEMON_THREAD = """
def put_forever():
    while True:
        client.put("exit", "1")

client = connect()
threading.Thread(target=put_forever, daemon=True).start()
"""
CALL_IN_A_LATE_DESTRUCTOR = """
class Late:
    def __del__(self):
        print(client.get("exit").count)
        time.sleep(0.05)

client = connect()
atexit.register(id, Late())
"""
INTERRUPTED_EXIT = """
def interrupt():  # as Ctrl-C does while Python waits for a thread pool
    raise KeyboardInterrupt

client = connect()
sys.unraisablehook = lambda _: print("interrupted")
threading._register_atexit(interrupt)
"""
FORKED_CHILD = """
client = connect()
if os.fork():
    print(os.waitstatus_to_exitcode(os.wait()[1]), client.get("exit").count)
else:
    connect()
"""
OUTLIVES_THE_MAIN_THREAD = """
import sys, threading
sys.modules.update(dict.fromkeys(sys.argv[2:]))  # these cannot be imported
from kvstore.client import SyncClient

def put():
    threading.main_thread().join()
    client.put("late", "1")
    print("written")

client = SyncClient(sys.argv[1])
threading.Thread(target=put).start()
"""
EXITS = {  # each case is a program and its expected output
    "open client": ("client = connect()", ""),
    "calls in a daemon thread": (CALLS_IN_A_DAEMON_THREAD, ""),
    "call in an exit handler": ("atexit.register(lambda: print(client.get('exit').count)); client = connect()", "1\n"),
    "exit handlers cleared": (
        "client = connect(); atexit._clear(); print(client.get('exit').count, flush=True); os._exit(0)",
        "1\n",
    ),
    "first use in an exit handler": ("kept = []; atexit.register(lambda: kept.append(connect()))", ""),
    "call in a late destructor": (CALL_IN_A_LATE_DESTRUCTOR, "1\n"),
    "interrupted exit": (INTERRUPTED_EXIT, "interrupted\n"),
    "forked child": (FORKED_CHILD, "0 1\n"),
}


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with Member() as member:
        yield member.address


@pytest.mark.parametrize("kind", ["consume", "subscribe"])
def test_closing_the_client_interrupts_a_thread_that_waits_for_a_message(address: str, kind: str) -> None:
    client = SyncClient(address, timeout=3600, dial_timeout=3600)
    client.publish(kind, "1")
    with getattr(client, kind)(kind, topic=kind) as reader:
        messages = iter(reader)
        assert reader.done(next(messages))
        waiting = ThreadPoolExecutor().submit(next, messages)
        wait_for(waiting.running)
        client.close()
        with pytest.raises(errors.SessionExpired, match="the client was closed"):
            waiting.result(60)


def test_iterating_a_consumer_outside_a_with_block_raises(address: str) -> None:
    with SyncClient(address) as client, pytest.raises(RuntimeError, match="has not been entered"):
        next(iter(client.consume("forgotten", topic="forgotten")))


def test_unreferenced_client_is_closed_once_its_watch_is_gone(address: str) -> None:
    client = SyncClient(address)
    with client.watch("dropped") as watch:
        channel = client._target._pool.endpoints[0].channel
        del client
        gc.collect()
        SyncClient(address).put("dropped", "1")
        assert watch.next(60).events
    del watch

    def is_closed() -> bool:
        gc.collect()
        return channel.get_state() is grpc.ChannelConnectivity.SHUTDOWN

    wait_for(is_closed)


@pytest.mark.slow
def test_a_program_exits_with_an_open_consumer(address: str) -> None:
    ended = subprocess.run([sys.executable, "-c", LEFT_OPEN, address], capture_output=True, timeout=60, check=True)
    assert not ended.stderr


@pytest.mark.slow
@pytest.mark.parametrize("name", EXITS)
def test_the_background_loop_does_not_crash_an_exiting_program(address: str, name: str) -> None:
    program, output = EXITS[name]
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", SLOW_EXIT + program, address]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, output, "")


@pytest.mark.slow
@pytest.mark.parametrize("missing", [[], ["uvloop"]])
def test_hostname_is_resolved_after_the_main_thread_has_exited(address: str, missing: list[str]) -> None:
    command = [sys.executable, "-c", OUTLIVES_THE_MAIN_THREAD, address.replace("127.0.0.1", "localhost"), *missing]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert (ended.stdout, ended.stderr) == ("written\n", "")
