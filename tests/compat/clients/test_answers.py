"""Tests that each client reads responses of 1 byte to 10 MB, alone and with 99 others, and catches up on a watch."""

import pytest

from tests.compat.clients.conftest import Data, run_check
from tests.compat.clients.programs import TEST_SECONDS
from tests.support.cluster import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.timeout(TEST_SECONDS)]

LONG = pytest.mark.long
SHAPES = [
    (1, 1),
    pytest.param((1, 16_384), marks=LONG),  # the default size of an HTTP/2 frame
    pytest.param((1, 65_536), marks=LONG),  # one byte more than HTTP/2's initial flow-control window
    pytest.param((1, 1_400_000), marks=LONG),  # close to the largest value that etcd accepts
    pytest.param((1500, 2000), marks=LONG),
    (60, 60_000),
    (10, 1_000_000),
]
CLIENTS = pytest.mark.parametrize("client", ["go", "grpcio", "node"])


@CLIENTS
@pytest.mark.parametrize("shape", SHAPES, ids=lambda shape: "{}x{}".format(*shape))
def test_single_client_reads_responses_of_any_size(
    client: str, shape: tuple[int, int], servers: Cluster, data: Data
) -> None:
    assert run_check(client, "read", servers.endpoints, times=3, **data(*shape))["done"] == 3


@CLIENTS
@pytest.mark.parametrize("shape", [(60, 2000), pytest.param((10, 1_000_000), marks=LONG)], ids=["120kB", "10MB"])
def test_hundred_clients_read_concurrently(client: str, shape: tuple[int, int], servers: Cluster, data: Data) -> None:
    assert run_check(client, "read", servers.endpoints, clients=100, **data(*shape))["done"] == 100


@CLIENTS
def test_concurrent_large_responses_share_one_connection(client: str, servers: Cluster, data: Data) -> None:
    verdict = run_check(client, "read", servers.endpoints[:1], together=5, times=2, **data(10, 1_000_000))
    assert verdict["done"] == 10


@CLIENTS
def test_watch_catches_up_on_ten_megabytes(client: str, servers: Cluster, data: Data) -> None:
    assert run_check(client, "watch-past", servers.endpoints, **data(10, 1_000_000))["done"] == 1
