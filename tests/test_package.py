"""The packages that users install, each in an environment of its own with the oldest libraries that it names."""

import json
import re
import tomllib
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.installs import ROOT, UV, installed, run, wheel
from tests.test_tidy import module_graph, sources

CLIENT = ROOT / "deploy" / "client"
OLDEST = ("--resolution", "lowest-direct", "--only-binary", ":all:")
USE = """
import asyncio, sys
import kvstore.tasks
from kvstore.client import Client

async def main():
    async with Client(sys.argv[1]) as client, client.lock("lock"):
        await client.put("color", "green")
        print((await client.get("color")).value.decode())

asyncio.run(main())
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return Cluster(1, tmp_path / "cluster")


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_client_alone(tmp_path: Path, cluster: Cluster) -> None:
    programs = installed(tmp_path, *OLDEST, wheel(CLIENT, tmp_path))
    with cluster:
        assert run(programs / "python", "-c", USE, cluster.members[0].target, folder=tmp_path) == "green\n"
    found = json.loads(run(UV, "pip", "list", "--format=json", "--python", programs.parent, folder=tmp_path))
    assert len(found) <= 10


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_whole_package(tmp_path: Path, cluster: Cluster) -> None:
    programs = installed(tmp_path, *OLDEST, wheel(ROOT, tmp_path))
    member = cluster.members[0]
    member.program = [str(programs / "kvstore"), "serve"]
    member.environment = {"PYTHONPATH": ""}
    with cluster:
        kvctl = (programs / "kvctl", "--endpoints", member.target)
        assert run(*kvctl, "put", "color", "red", folder=tmp_path) == "OK\n"
        assert run(programs / "python", "-c", USE, member.target, folder=tmp_path) == "green\n"
        assert "color" in run(*kvctl, "history", "color", folder=tmp_path)
        for path in ("metrics", "ui/", "ui/app.js", "ui/lit-html.js"):
            assert run("curl", "-sf", f"{member.client_url}/{path}", folder=tmp_path)
        assert str(tmp_path) in Path(f"/proc/{member.pid}/maps").read_text()  # it runs what was installed


def test_the_client_has_all_that_it_imports() -> None:
    packages = set(tomllib.loads((CLIENT / "pyproject.toml").read_text())["tool"]["setuptools"]["packages"])
    graph = module_graph([source for source in sources() if source.path.startswith("kvstore/")])

    def inside(module: str) -> bool:
        return module in packages or module.rpartition(".")[0] in packages

    missing = {
        f"{module} imports {name}"
        for module, names in graph.items()
        if module.rpartition(".")[0] in packages - {"kvstore"}
        for name in names
        if not inside(name)
    }
    assert not missing


def test_the_client_asks_for_nothing_that_the_whole_does_not() -> None:
    whole, client = (
        {
            re.split("[<>=;]", line)[0]
            for line in tomllib.loads((folder / "pyproject.toml").read_text())["project"]["dependencies"]
        }
        for folder in (ROOT, CLIENT)
    )
    assert client < whole
