"""Tests the distributions, each installed in a fresh environment with the oldest dependencies that it allows."""

import json
import os
import re
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.installs import ROOT, UV, environment, installed, run, run_library_counter, wheel
from tests.support.sources import Source, imports

CLIENT = ROOT / "deploy" / "client"
LIBRARY = ROOT / "deploy" / "library"
PUBLIC = ("kvstore.client", "kvstore.tasks", "kvstore.discovery", "kvstore.contrib", "kvstore.__main__")
# Imports that run only when a server, or its options, are created.
ONLY_FOR_SERVERS = {
    "kvstore.rpc": "kvstore.rpc.server",
    "kvstore.rpc.options": "kvstore.common.memory_budget",
    "kvstore.cli.main": ("kvstore.cli.commands", "kvstore.cli.serve", "kvstore.settings"),
    "kvstore.cli.options": "kvstore.settings",
}
OLDEST = ("--resolution", "lowest-direct", "--only-binary", ":all:")
USE = """
import asyncio, sys
import kvstore.discovery, kvstore.tasks
from kvstore.client import Client

async def main():
    async with Client(sys.argv[1]) as client, client.lock("lock"):
        await client.put("color", "green")
        print((await client.get("color")).value.decode())

asyncio.run(main())
"""
TASKS = """
from kvstore.tasks import App

app = App({endpoint!r})

@app.task(isolated=True)
def greet():
    print("hello from a child process")

async def submit():
    async with app:
        await app.submit(greet)
"""
IMPORT_ALL = """
import importlib, pkgutil, kvstore
for module in pkgutil.walk_packages(kvstore.__path__, "kvstore."):
    if not module.name.startswith(("kvstore.contrib.", "kvstore.cli.", "kvstore.__main__")):  # these need extras
        importlib.import_module(module.name)
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    return Cluster(1, tmp_path / "cluster")


@pytest.fixture(scope="module")
def client_wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return wheel(CLIENT, tmp_path_factory.mktemp("client-wheel"))


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_client_distribution_works_without_the_server_package(
    tmp_path: Path, cluster: Cluster, client_wheel: Path
) -> None:
    programs = installed(tmp_path, *OLDEST, client_wheel)
    run(programs / "python", "-c", IMPORT_ALL, folder=tmp_path)
    with cluster:
        for rpc in ("native", "grpcio"):
            python = ("env", f"KVSTORE_RPC={rpc}", programs / "python")
            assert run(*python, "-c", USE, cluster.members[0].target, folder=tmp_path) == "green\n"
    found = json.loads(run(UV, "pip", "list", "--format=json", "--python", programs.parent, folder=tmp_path))
    assert len(found) <= 10

    done = subprocess.run([programs / "kvstore"], env=environment(), capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "kvstore-raft-client[worker]" in done.stderr


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_client_distribution_built_from_a_checkout_runs_a_worker(tmp_path: Path, cluster: Cluster) -> None:
    package = wheel(CLIENT, tmp_path, from_sdist=False)
    programs = installed(tmp_path, *OLDEST, f"{package}[worker]")
    (tmp_path / "jobs.py").write_text(TASKS.format(endpoint=cluster.members[0].target))
    with cluster:
        run(programs / "python", "-c", "import asyncio, jobs; asyncio.run(jobs.submit())", folder=tmp_path)
        output = run(programs / "kvstore", "worker", "jobs:app", "--until-empty", folder=tmp_path)
    assert "hello from a child process" in output


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_full_distribution_serves_clients_metrics_and_the_web_ui(tmp_path: Path, cluster: Cluster) -> None:
    programs = installed(tmp_path, *OLDEST, wheel(ROOT, tmp_path))
    member = cluster.members[0]
    member.program = [str(programs / "kvstore"), "serve"]
    member.environment = {"PYTHONPATH": ""}
    with cluster:
        kvctl = (programs / "kvctl", "--endpoints", member.target)
        assert run(*kvctl, "put", "color", "red", folder=tmp_path) == "OK\n"
        assert run(programs / "python", "-c", USE, member.target, folder=tmp_path) == "green\n"
        assert "color" in run(*kvctl, "history", "color", folder=tmp_path)
        for path in ("metrics", "ui/", "ui/app.js", "ui/lit-html.js", "ui/views/keys.js"):
            assert run("curl", "-sf", f"{member.client_url}/{path}", folder=tmp_path)
        assert str(tmp_path) in Path(f"/proc/{member.pid}/maps").read_text()  # the member runs the installed copy

    protos = Path(run(programs / "kvstore", "proto", folder=tmp_path).strip())
    assert protos.is_relative_to(programs.parent)
    assert proto_files(protos) == proto_files(ROOT / "proto")


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("from_sdist", [True, False], ids=["sdist", "checkout"])
def test_library_distribution_runs_the_counter_with_only_grpcio_and_protobuf(tmp_path: Path, from_sdist: bool) -> None:
    package = wheel(LIBRARY, tmp_path, from_sdist=from_sdist)
    with zipfile.ZipFile(package) as packed:
        code = {name for name in packed.namelist() if name.endswith(".py")}
    assert code == {file.relative_to(ROOT).as_posix() for file in (ROOT / "raft").rglob("*.py")}
    programs = installed(tmp_path, *OLDEST, package, "grpcio==1.75.*", "protobuf==6.31.*")
    assert run_library_counter(programs) == ["1", "2", "3"]
    found = json.loads(run(UV, "pip", "list", "--format=json", "--python", programs.parent, folder=tmp_path))
    assert {one["name"] for one in found} - {"typing-extensions"} == {"grpcio", "protobuf", "kvstore-raft-library"}


def proto_files(folder: Path) -> dict[Path, str]:
    return {file.relative_to(folder): file.read_text() for file in folder.rglob("*.proto")}


def client_modules() -> set[str]:
    """Return the modules of the client's public packages and everything that they import."""
    paths = {}
    for file in (ROOT / "kvstore").rglob("*.py"):
        path = file.relative_to(ROOT).as_posix()
        paths[module_of(path)] = path
    found: set[str] = set()
    pending = [module for module in paths if module.startswith(PUBLIC)]
    while pending:
        module = pending.pop()
        if module in paths and module not in found:
            found.add(module)
            names = [name for _, name in imports(Source(paths[module], (ROOT / paths[module]).read_text()))]
            pending += [name for name in names if not name.startswith(ONLY_FOR_SERVERS.get(module, ()))]
        if "." in module:
            pending.append(module.rpartition(".")[0])
    return found


def module_of(path: str) -> str:
    return path.rpartition(".")[0].removesuffix("/__init__").replace("/", ".")


@pytest.mark.slow
def test_the_client_wheel_holds_exactly_what_the_client_imports(client_wheel: Path) -> None:
    with zipfile.ZipFile(client_wheel) as packed:
        files = {name for name in packed.namelist() if ".dist-info/" not in name}
    code = {name for name in files if name.endswith(".py")}
    assert {module_of(name) for name in code} == client_modules()
    assert files - code == {"kvstore/py.typed"} | {f"{name}i" for name in code if "_pb2" in name}
    assert not [name for name in files if re.search("/(server|http2|state)/|embedded|memory_budget", name)]


@pytest.mark.slow
@pytest.mark.parametrize("project", [".", "deploy/client"])
def test_wheels_of_several_commits_in_one_clone_do_not_mix(tmp_path: Path, project: str) -> None:
    folder = tmp_path / project
    folder.mkdir(parents=True, exist_ok=True)
    package = tmp_path / "kvstore/client"
    package.mkdir(parents=True)
    for parent in (package, package.parent):
        (parent / "__init__.py").touch()
    today = (ROOT / project / "setup.py").read_text()
    # Releases up to 0.4 have the default build folder.
    released = f"from setuptools import setup; setup(package_dir={{'': {os.path.relpath(tmp_path, folder)!r}}})"
    (folder / "setup.cfg").write_text("[metadata]\nname = sample\n[options]\npackages = kvstore.client\n")

    for number, setup in enumerate([released, today, today, released]):
        module = package / f"commit_{number}.py"
        module.touch()
        (folder / "setup.py").write_text(setup)
        run(sys.executable, "-c", "from setuptools.build_meta import build_wheel; build_wheel('dist')", folder=folder)
        [built] = folder.glob("dist/*.whl")
        with zipfile.ZipFile(built) as packed:
            assert [Path(name).name for name in packed.namelist() if "commit_" in name] == [module.name]
        module.unlink()


def test_client_dependencies_are_a_subset_of_the_full_distributions() -> None:
    whole, client = (
        {
            re.split("[<>=;]", line)[0]
            for line in tomllib.loads((folder / "pyproject.toml").read_text())["project"]["dependencies"]
        }
        for folder in (ROOT, CLIENT)
    )
    assert client < whole


def test_both_distributions_install_the_same_command() -> None:
    server = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    client = tomllib.loads((CLIENT / "pyproject.toml").read_text())["project"]
    assert client["scripts"].items() <= server["scripts"].items()


@pytest.mark.slow
def test_repository_has_no_symbolic_links() -> None:
    files = run("git", "ls-files", folder=ROOT).splitlines()
    assert [file for file in files if (ROOT / file).is_symlink()] == []


@pytest.mark.parametrize(
    ("original", "copy"),
    [
        ("LICENSE", "deploy/client/LICENSE"),
        ("LICENSE", "deploy/library/LICENSE"),
        ("raft/error_records.py", "kvstore/tasks/workflows/error_records.py"),
    ],
)
def test_copy_equals_its_original(original: str, copy: str) -> None:
    assert (ROOT / copy).read_text() == (ROOT / original).read_text(), f"change {original}, and copy it to {copy}"
