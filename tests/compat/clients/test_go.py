"""What else Go programs do with etcd's own client: `go/main.go` lists the checks."""

from pathlib import Path

import pytest

from tests.compat.clients.conftest import Data, judge
from tests.compat.clients.programs import TEST_SECONDS
from tests.compat.clients.servers import Servers
from tests.support.certificates import Certificates
from tests.support.cluster import Cluster

pytestmark = pytest.mark.timeout(TEST_SECONDS)

MANY_SMALL, MEDIUM, LARGE = (1500, 2000), (60, 60_000), (10, 1_000_000)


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
def test_data(check: str, shape: tuple[int, int], how: dict[str, int], servers: Servers, data: Data) -> None:
    """What is there. On one member, so that one connection carries it all."""
    if check == "stream" and not servers.range_stream:
        pytest.skip("not applicable: this etcd is older than RangeStream")
    assert judge("go", check, servers.endpoints[:1], **data(*shape), **how)["done"]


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
def test_writes(check: str, how: dict[str, int], servers: Servers) -> None:
    """What the program writes itself, below a prefix of its own."""
    assert judge("go", check, servers.endpoints, prefix=f"{check}/", **how)["done"]


def test_failover(servers: Servers) -> None:
    killed: list[int] = []
    try:
        how = {"clients": 5, "count": 25, "size": 10_000}
        kill = {"kill": lambda: killed.append(servers.kill_leader())}
        judge("go", "failover", servers.endpoints, prefix="failover/", **how, **kill)
    finally:
        for number in killed:
            servers.start(number)
    assert killed


def test_tls(certificates: Certificates, tmp_path: Path) -> None:
    """Ten megabytes in one answer there too."""
    own = certificates.client
    files = {"ca": str(certificates.ca), "cert": str(own.cert), "key": str(own.key)}
    with Cluster(1, tmp_path, tls=certificates) as cluster:
        judge("go", "watch-delete", cluster.endpoints, tls=files, prefix="tls/", count=10, size=1_000_000)
