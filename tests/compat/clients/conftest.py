"""Fixtures of the client tests: three members of kvstore or, in `make evidence`, also of etcd."""

import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.compat.clients import programs
from tests.compat.clients.servers import etcds, load, ours
from tests.compat.conformance.etcd import BIN
from tests.support.cluster import Cluster

Data = Callable[[int, int], dict[str, Any]]


@pytest.fixture(
    scope="package",
    params=["ours", pytest.param("grpcio", marks=pytest.mark.long), pytest.param("etcd", marks=pytest.mark.long)],
)
def servers(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Start a cluster of kvstore or etcd. Running the checks on etcd shows that the checks themselves are right.

    CLIENTS_ETCD selects another etcd binary than the default.
    """
    folder = tmp_path_factory.mktemp("servers")
    etcd = Path(os.environ.get("CLIENTS_ETCD", BIN / "etcd"))
    starts = {
        "ours": lambda: ours(folder),
        "grpcio": lambda: ours(folder, "--rpc=grpcio"),
        "etcd": lambda: etcds(folder, etcd),
    }
    with starts[request.param]() as servers:
        yield servers


@pytest.fixture(scope="package")
def data(servers: Cluster) -> Data:
    """Return a function that writes `count` keys of `size` bytes unless they exist, and describes them for a check."""
    there = set()

    def put(count: int, size: int) -> dict[str, Any]:
        task = {"prefix": f"{count}x{size}/", "count": count, "size": size}
        if task["prefix"] not in there:
            load(servers.endpoints[0], **task)
            there.add(task["prefix"])
        return task

    return put


def run_check(client: str, check: str, endpoints: list[str], **task: Any) -> dict[str, Any]:
    """Run a check with the client's checker program, assert that it reports no errors, and return its verdict."""
    try:
        program = programs.program(client, quick=True)
    except programs.Missing as missing:
        pytest.skip(str(missing))
    verdict = programs.ask(program, check=check, endpoints=endpoints, **task)
    assert not verdict["errors"], json.dumps(verdict, indent=2)
    return verdict
