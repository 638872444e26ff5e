"""Tests more features of etcd's Go client. `go/main.go` lists the checks."""

from pathlib import Path

import pytest

from tests.compat.clients.conftest import Data, run_check
from tests.compat.clients.programs import TEST_SECONDS
from tests.support.certificates import Certificates
from tests.support.cluster import PROGRAM, Cluster, Member

pytestmark = [pytest.mark.slow, pytest.mark.timeout(TEST_SECONDS)]

MANY_SMALL = (1500, 2000)
MEDIUM = (60, 60_000)
LARGE = (10, 1_000_000)


@pytest.mark.parametrize(
    ("check", "shape", "how"),
    [
        ("cancelled", LARGE, {"together": 3, "times": 10}),
        ("pages", MANY_SMALL, {"times": 5}),
        ("txn", LARGE, {"times": 5}),
        ("stream", LARGE, {"times": 5}),
        ("watch-past", MANY_SMALL, {"clients": 5}),
        ("snapshots", LARGE, {}),
        ("mirrors", MANY_SMALL, {}),
        ("slow", LARGE, {"times": 5}),
        ("idle", MEDIUM, {"times": 3}),
        pytest.param("silent", MEDIUM, {"times": 4}, marks=pytest.mark.long),
    ],
)
def test_go_client_reads_existing_data(
    check: str, shape: tuple[int, int], how: dict[str, int], servers: Cluster, data: Data
) -> None:
    """The client connects to one member, so that a single connection carries all the traffic."""
    if check == "stream" and servers.members[0].program != PROGRAM and servers.members[0].status(5).version < "3.7":
        pytest.skip("not applicable: this etcd is older than RangeStream")
    assert run_check("go", check, servers.endpoints[:1], **data(*shape), **how)["done"]


@pytest.mark.parametrize(
    ("check", "how"),
    [
        ("watch-now", {"clients": 5, "count": 100, "size": 10_000}),
        ("watch-delete", {"count": 10, "size": 1_000_000}),
        ("leases", {"clients": 2, "together": 10}),
        ("locks", {"clients": 5, "times": 5}),
        ("elections", {"clients": 5, "times": 2}),
        ("transactions", {"clients": 5, "times": 10}),
    ],
)
def test_go_client_passes_the_checks_that_write(check: str, how: dict[str, int], servers: Cluster) -> None:
    """Each check writes its own data, under its own prefix."""
    assert run_check("go", check, servers.endpoints, prefix=f"{check}/", **how)["done"]


def test_go_client_survives_a_killed_leader(servers: Cluster) -> None:
    killed: list[Member] = []
    try:
        how = {"clients": 5, "count": 25, "size": 10_000}
        kill = {"kill": lambda: killed.append(servers.kill_leader())}
        run_check("go", "failover", servers.endpoints, prefix="failover/", **how, **kill)
    finally:
        servers.start()
    assert killed


def test_go_client_receives_a_ten_megabyte_response_over_tls(certificates: Certificates, tmp_path: Path) -> None:
    own = certificates.client
    files = {"ca": str(certificates.ca), "cert": str(own.cert), "key": str(own.key)}
    with Cluster(1, tmp_path, tls=certificates) as cluster:
        run_check("go", "watch-delete", cluster.endpoints, tls=files, prefix="tls/", count=10, size=1_000_000)
