"""deploy/chart: its manifests match Kubernetes' schemas, and its pods' commands work as local processes."""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.request import urlopen
from zipfile import ZipFile

import pytest
import yaml

from tests.support.cluster import Cluster, Member, clean_environment
from tests.support.ports import free_ports
from tests.support.programs import kvctl
from tools.manifests import CHART, HEAD, MANIFESTS, head

SCHEMAS = Path(__file__).parent.parent / "build/schemas"
NAMESPACE = "default"
KEPT = 30


def manifests() -> dict[tuple[str, str], Any]:
    """By kind and name."""
    documents = [one for one in yaml.safe_load_all(MANIFESTS.read_text()) if one]
    return {(one["kind"], one["metadata"]["name"]): one for one in documents}


def container(pod: dict[str, Any]) -> dict[str, Any]:
    [found] = pod["template"]["spec"]["containers"]
    return dict(found)


def test_the_manifests_are_those_of_the_chart() -> None:
    first, _, rest = MANIFESTS.read_text().partition("\n")
    assert first.startswith(HEAD)
    assert f"{first}\n" == head(rest), "run `make manifests`, which needs helm"


def test_kubernetes_understands_them() -> None:
    packages = list(SCHEMAS.glob("*.whl"))
    if not packages:
        pytest.skip("Kubernetes' schemas are not here: make build/schemas")
    import jsonschema  # takes as long to import as a third of all tests
    from referencing import Registry, Resource

    with ZipFile(packages[0]) as package:
        newest = sorted(name for name in package.namelist() if name.endswith("-local-strict/_definitions.json"))[-1]
        definitions = json.loads(package.read(newest))
    registry = Resource.from_contents(definitions) @ Registry()
    kinds = {
        (kind["group"], kind["version"], kind["kind"]): name
        for name, one in definitions["$defs"].items()
        for kind in one.get("x-kubernetes-group-version-kind", [])
    }
    for document in manifests().values():
        group, _, version = document["apiVersion"].rpartition("/")
        schema = {"$ref": f"{definitions['$id']}#/$defs/{kinds[group, version, document['kind']]}"}
        jsonschema.Draft202012Validator(schema, registry=registry).validate(document)


class Pods:
    """The pods of the StatefulSet, as processes: each address of Kubernetes is a free port of this machine."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._ports: dict[str, int] = {}
        self.members: list[Member] = []

    def _local(self, value: str, pod: str) -> str:
        value = value.replace("$(KVSTORE_NAME)", pod).replace("0.0.0.0", pod)

        def address(found: re.Match[str]) -> str:
            key = f"{found[1]}:{found[2]}"
            if key not in self._ports:
                [self._ports[key]] = free_ports(1)
            return f"127.0.0.1:{self._ports[key]}"

        return re.sub(rf"\b(kvstore-\d+)(?:\.kvstore-peers\.{NAMESPACE}\.svc)?:(\d+)", address, value)

    def start(self) -> Member:
        pod = f"kvstore-{len(self.members)}"
        settings = {
            one["name"]: one.get("value") for one in container(manifests()["StatefulSet", "kvstore"]["spec"])["env"]
        }
        settings |= {"KVSTORE_NAME": pod, "KVSTORE_ZONE": ""}
        local = {name: self._local(value, pod) for name, value in settings.items()}
        member = Member(pod, self._path, self._ports[f"{pod}:2379"], self._ports[f"{pod}:2380"])
        member.environment = {**local, "ETCD_DATA_DIR": str(member.data_dir)}
        self.members.append(member)
        member.start()
        return member

    def probe(self, member: Member) -> int:
        port = self._ports[f"{member.name}:2381"]
        path = container(manifests()["StatefulSet", "kvstore"]["spec"])["readinessProbe"]["httpGet"]["path"]
        with urlopen(f"http://127.0.0.1:{port}{path}") as answer:
            return int(answer.status)


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[Pods]:
    pods = Pods(tmp_path)
    yield pods
    for member in pods.members:
        member.close()


def test_pods_make_a_cluster_that_grows_and_is_saved(pods: Pods, tmp_path: Path) -> None:
    initial = [pods.start() for _ in range(manifests()["StatefulSet", "kvstore"]["spec"]["replicas"])]
    for member in initial:
        member.wait_ready()
    assert [pods.probe(member) for member in initial] == [200] * 3
    fourth = pods.start()
    fourth.wait_ready()
    assert fourth.status().header.cluster_id == initial[0].status().header.cluster_id  # type: ignore[union-attr]

    backup = container(manifests()["CronJob", "kvstore-backup"]["spec"]["jobTemplate"]["spec"])
    folder = tmp_path / "backup"
    folder.mkdir()
    for day in range(KEPT):
        (folder / f"kvstore-2020-01-{day + 1:02}T03-00-00Z.db").touch()
    with kvctl() as program:
        environment = {"PATH": f"{program}:/usr/bin:/bin", "KVCTL_ENDPOINTS": initial[0].target}
        command = [*backup["command"], *backup["args"]]
        subprocess.run(command, cwd=folder, env=clean_environment() | environment, check=True, timeout=100)
    found = sorted(file.name for file in folder.iterdir())
    assert len(found) == KEPT
    assert found[0] == "kvstore-2020-01-02T03-00-00Z.db"
    assert (folder / found[-1]).stat().st_size > 0


def hook_command(template: str, tmp_path: Path, *values: str) -> list[str]:
    """Render a hook for a release that has three pods, since there is no Kubernetes to look them up in."""
    if shutil.which("helm") is None:
        pytest.skip("helm is not installed")
    chart = shutil.copytree(CHART, tmp_path / "chart")
    file = chart / "templates" / template
    file.write_text(re.sub(r'lookup "apps/v1".*Release.Name', 'dict "spec" (dict "replicas" 3)', file.read_text()))
    helm = ["helm", "template", "kvstore", str(chart), f"--show-only=templates/{template}", *values]
    rendered = subprocess.run(helm, check=True, capture_output=True, text=True).stdout
    found = container(yaml.safe_load(rendered)["spec"])
    return [*found["command"], *found["args"]]


def test_the_scale_down_hook_fails_if_kvctl_does(tmp_path: Path) -> None:
    command = hook_command("fewer.yaml", tmp_path, "--set=replicas=1")
    members = "a, started, kvstore-0, x\nb, started, kvstore-1, x\nc, unstarted, , http://kvstore-2.kvstore-peers:2380"
    (tmp_path / "kvctl").write_text(
        f'#!/bin/sh\n[ $2 = $FAILS ] && exit 1\n[ $2 = list ] && echo "{members}" || echo $3'
    )
    (tmp_path / "kvctl").chmod(0o755)
    for fails, expected in {"nothing": (0, "c\nb\n"), "list": (1, ""), "remove": (1, "")}.items():
        environment = {"PATH": f"{tmp_path}:/usr/bin:/bin", "FAILS": fails}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stdout) == expected


def test_an_upgrade_stops_if_it_would_restart_a_member_above_one_that_is_down(tmp_path: Path) -> None:
    _, flag, script, *pods = hook_command("ready.yaml", tmp_path)
    assert pods == [f"kvstore-{number}.kvstore-peers.default.svc:2381" for number in range(3)]
    with Cluster(1, tmp_path / "cluster") as cluster:
        up, down = cluster.members[0].target, f"127.0.0.1:{free_ports(1)[0]}"
        for addresses, code in [((up, up, up), 0), ((down, up, up), 1), ((up, up, down), 0), ((down, down, down), 0)]:
            done = subprocess.run(
                [sys.executable, flag, script, *addresses], capture_output=True, text=True, check=False
            )
            assert (done.returncode, down in done.stderr) == (code, bool(code)), done.stderr
