"""How a blocking client ends: closed under a waiting loop, dropped, or still open when the program exits."""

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


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with Member() as member:
        yield member.address


@pytest.mark.parametrize("kind", ["consume", "subscribe"])
def test_closing_the_client_ends_a_waiting_loop(address: str, kind: str) -> None:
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


def test_a_consumer_must_be_entered(address: str) -> None:
    with SyncClient(address) as client, pytest.raises(RuntimeError, match="has not been entered"):
        next(iter(client.consume("forgotten", topic="forgotten")))


def test_a_dropped_client_is_closed_once_nothing_uses_it(address: str) -> None:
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


def test_a_program_exits_with_an_open_consumer(address: str) -> None:
    ended = subprocess.run([sys.executable, "-c", LEFT_OPEN, address], capture_output=True, timeout=60, check=True)
    assert not ended.stderr
