"""Tests each client with responses from one byte to 10 MB, alone and among a hundred, and with watch catch-up."""

import pytest

from tests.compat.clients.conftest import Data, run_check
from tests.compat.clients.programs import TEST_SECONDS
from tests.support.cluster import Cluster

pytestmark = pytest.mark.timeout(TEST_SECONDS)

LONG = pytest.mark.long
SHAPES = [
    (1, 1),
    pytest.param((1, 16_384), marks=LONG),  # what a frame holds
    pytest.param((1, 65_536), marks=LONG),  # one more than a window of HTTP/2 holds at first
    pytest.param((1, 1_400_000), marks=LONG),  # the largest value that etcd takes is not much larger
    pytest.param((1500, 2000), marks=LONG),
    (60, 60_000),
    (10, 1_000_000),
]
CLIENTS = pytest.mark.parametrize("client", ["go", "grpcio", "node"])


@CLIENTS
@pytest.mark.parametrize("shape", SHAPES, ids=lambda shape: "{}x{}".format(*shape))
def test_one_client(client: str, shape: tuple[int, int], servers: Cluster, data: Data) -> None:
    assert run_check(client, "read", servers.endpoints, times=10, **data(*shape))["done"] == 10


@CLIENTS
@pytest.mark.parametrize("shape", [(60, 2000), pytest.param((10, 1_000_000), marks=LONG)], ids=["120kB", "10MB"])
def test_hundred_clients(client: str, shape: tuple[int, int], servers: Cluster, data: Data) -> None:
    assert run_check(client, "read", servers.endpoints, clients=100, **data(*shape))["done"] == 100


@CLIENTS
def test_large_answers_at_once_on_one_connection(client: str, servers: Cluster, data: Data) -> None:
    verdict = run_check(client, "read", servers.endpoints[:1], together=5, times=2, **data(10, 1_000_000))
    assert verdict["done"] == 10


@CLIENTS
def test_watch_catches_up(client: str, servers: Cluster, data: Data) -> None:
    assert run_check(client, "watch-past", servers.endpoints, **data(10, 1_000_000))["done"] == 1
