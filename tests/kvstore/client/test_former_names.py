"""Renamed parts of the Python API still work under their former names."""

import asyncio
import importlib
import inspect
from collections.abc import Iterator
from dataclasses import asdict

import pytest

from kvstore import client as package
from kvstore.client import Client, Session, SyncClient, consumer
from kvstore.client.recipes import lock_queue
from kvstore.embedded import Member
from kvstore.tasks import App, Worker

METHODS = {
    "sync": "refresh_endpoints",
    "parked": "dead_letters",
    "history_budget": "history_retention",
    "set_history_budget": "set_history_retention",
}


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with Member() as member:
        yield member.address


@pytest.mark.parametrize(
    ("owner", "former", "name"),
    [
        *((owner, former, name) for owner in (Client, SyncClient) for former, name in METHODS.items()),
        (Session, "ask", "retry"),
        (Worker, "has_given_up", "has_running_threads"),
        (package, "HistoryBudget", "HistoryRetention"),
        (lock_queue, "Claim", "Contender"),
        (lock_queue, "Claimant", "LockBase"),
        (consumer, "Parked", "DeadLetter"),
    ],
)
def test_a_former_name_is_an_alias(owner: object, former: str, name: str) -> None:
    assert getattr(owner, former) is getattr(owner, name)


@pytest.mark.parametrize(
    "path",
    ["kv.KvClient", "erasure.ErasureClient", "quotas.QuotaClient", "history.HistoryClient", "topics.TopicClient"],
)
def test_a_former_base_class_is_an_alias_of_client(path: str) -> None:
    name, former = path.split(".")
    module = importlib.import_module(f"kvstore.client.{name}")
    assert getattr(module, former) is Client
    assert not hasattr(module, "Client")


@pytest.mark.parametrize("option", ["isolated", "in_process"])
@pytest.mark.parametrize("value", [False, True])
def test_isolated_and_in_process_options_are_equivalent(option: str, value: bool) -> None:
    function = App().task(**{option: value})(inspect.getdoc)
    assert (function.isolated, function.in_process, function.using(delay=1).isolated) == (value, value, value)


@pytest.mark.parametrize("option", ["prefetch", "at_once"])
async def test_prefetch_limits_unacknowledged_messages_under_both_of_its_names(address: str, option: str) -> None:
    async with Client(address) as client, asyncio.timeout(60):
        for _ in range(5):
            await client.publish(option, "a message")
        async with client.consume(option, topic=option, **{option: 2}) as messages:
            stream = aiter(messages)
            await anext(stream)
            await anext(stream)
            [group] = [one for one in await client.tasks.subscriptions() if one.name == option]
            await stream.aclose()
    assert (group.running, group.consumers, group.dead_letters) == (2, 1, 0)
    assert asdict(group).items() >= {"readers": 1, "parked": 0}.items()


def test_answers_attribute_of_a_peer_is_an_alias_of_is_reachable(address: str) -> None:
    with SyncClient(address) as client:
        [peer] = client.peers().peers
    assert peer.is_reachable is peer.answers is True
