"""deploy/chart: its manifests match Kubernetes' schemas, and its pods' commands work as local processes.

`python -m tools.live.chart` (tools/live/chart) runs it on a control plane.
"""

import json
import re
import runpy
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import urlopen
from zipfile import ZipFile

import pytest
import yaml

from kvstore.cli.key import create
from kvstore.operations.backup.etcd.bbolt.format import MAGIC
from tests.support.certificates import KeyFiles
from tests.support.cluster import Cluster, Member, clean_environment
from tests.support.ports import free_ports
from tests.support.programs import kvctl
from tests.support.waiting import wait_for
from tools.manifests import CHART, HEAD, MANIFESTS, head

SCHEMAS = Path(__file__).parents[2] / "build/schemas"
NAMESPACE = "default"
KEPT = 30
GIB = 1 << 30
EXPIRED = runpy.run_path(str(CHART / "scripts/prune.py"))["expired"]


def manifests() -> dict[tuple[str, str], Any]:
    """Return the checked-in manifests, keyed by (kind, name)."""
    documents = [one for one in yaml.safe_load_all(MANIFESTS.read_text()) if one]
    return {(one["kind"], one["metadata"]["name"]): one for one in documents}


def container(pod: dict[str, Any]) -> dict[str, Any]:
    [found] = pod["template"]["spec"]["containers"]
    return dict(found)


def without_login(found: dict[str, Any]) -> list[str]:
    """Return a container's command, without the line that needs the pod's mounts to write root's credentials."""
    return [re.sub(r"(?m)^kvstore key credentials .*", "", word) for word in (*found["command"], *found["args"])]


def test_checked_in_manifests_are_up_to_date_with_the_chart() -> None:
    first, _, rest = MANIFESTS.read_text().partition("\n")
    assert first.startswith(HEAD)
    assert f"{first}\n" == head(rest), "run `make manifests`, which needs helm"


@pytest.mark.slow
def test_manifests_match_the_kubernetes_schemas() -> None:
    packages = list(SCHEMAS.glob("*.whl"))
    if not packages:
        pytest.skip("Kubernetes' schemas are not here: make build/schemas")
    import jsonschema  # imported here because it takes as long to import as a third of all tests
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
    """Runs the StatefulSet's pods as local processes, mapping each Kubernetes address to a free local port."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.key = KeyFiles(path)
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
        settings |= {"KVSTORE_NAME": pod, "KVSTORE_ZONE": "", "KVSTORE_CLUSTER_KEY": str(self.key.key)}
        local = {name: self._local(value, pod) for name, value in settings.items()}
        member = Member(pod, self._path, self._ports[f"{pod}:2379"], self._ports[f"{pod}:2380"])
        member.environment = {**local, "ETCD_DATA_DIR": str(member.data_dir)}
        self.members.append(member)
        member.start()
        return member

    def probe(self, member: Member) -> int:
        port = self._ports[f"{member.name}:2381"]
        path = container(manifests()["StatefulSet", "kvstore"]["spec"])["readinessProbe"]["httpGet"]["path"]
        with suppress(OSError), urlopen(f"http://127.0.0.1:{port}{path}") as answer:
            return int(answer.status)
        return 0


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[Pods]:
    pods = Pods(tmp_path)
    yield pods
    for member in pods.members:
        member.close()


@pytest.mark.slow
def test_pods_form_a_cluster_that_grows_and_is_backed_up(pods: Pods, tmp_path: Path) -> None:
    initial = [pods.start() for _ in range(manifests()["StatefulSet", "kvstore"]["spec"]["replicas"])]
    wait_for(lambda: [pods.probe(member) for member in initial] == [200] * 3, "the pods are ready", 100)
    fourth = pods.start()
    wait_for(lambda: pods.probe(fourth) == 200, "the fourth pod is ready", 100)

    folder = tmp_path / "backup"
    folder.mkdir()
    with kvctl() as program:
        url = f"https://{fourth.target}?credentials={pods.key.root}"
        environment = {"PATH": f"{program}:{sys.prefix}/bin:/usr/bin:/bin", "KVCTL_ENDPOINTS": url}
        members = subprocess.check_output(["kvctl", "member", "list"], env=clean_environment() | environment)
        assert members.count(b" started") == 4
        old = [folder / f"kvstore-2020-01-{day + 1:02}T03-00-00Z.db" for day in range(KEPT)]
        subprocess.run(["kvctl", "backup", "create", old[0]], env=clean_environment() | environment, check=True)
        for file in old[1:]:
            shutil.copy(old[0], file)
        subprocess.run(backup_command(), cwd=folder, env=clean_environment() | environment, check=True, timeout=100)
    *kept, new = sorted(folder.glob("kvstore-*"))
    assert kept == old[1:]
    assert new.suffix == ".db"


def test_a_pod_mounts_the_backup_claim_at_install() -> None:
    [job] = [one for (kind, name), one in manifests().items() if kind == "Job" and "-bind-" in name]
    [volume] = job["spec"]["template"]["spec"]["volumes"]
    assert ("PersistentVolumeClaim", volume["persistentVolumeClaim"]["claimName"]) in manifests()


def test_service_links_are_disabled_for_member_pods() -> None:
    assert manifests()["StatefulSet", "kvstore"]["spec"]["template"]["spec"]["enableServiceLinks"] is False


def fake(folder: Path, program: str, script: str) -> dict[str, str]:
    """Return an environment in which `program` is this shell script."""
    (folder / program).write_text(f"#!/bin/sh\n{script}")
    (folder / program).chmod(0o755)
    return {"PATH": f"{folder}:/usr/bin:/bin"}


@pytest.mark.slow
def test_removed_member_idles_in_its_pod_and_rejoins_with_an_empty_directory_in_the_next_pod(tmp_path: Path) -> None:
    data = tmp_path / "data"
    member = container(manifests()["StatefulSet", "kvstore"]["spec"])
    command = without_login(member)
    environment = fake(tmp_path, "kvstore", "ls $ETCD_DATA_DIR") | {"ETCD_DATA_DIR": str(data), "TMPDIR": str(tmp_path)}
    data.mkdir()
    (data / "log").touch()
    assert subprocess.check_output(command, env=environment) == b"log\n"

    (data / "removed").touch()
    fake(tmp_path, "sleep", "touch $TMPDIR/waits; exec tail --pid=$PPID -f /dev/null")
    with subprocess.Popen(command, env=environment) as restarted:
        wait_for((tmp_path / "waits").exists)
        restarted.terminate()
    assert (restarted.returncode, data.exists()) == (0, True)

    (tmp_path / "started").unlink()
    subprocess.run(command, env=environment, check=False)
    assert (data.exists(), (tmp_path / "data.removed/log").exists()) == (False, True)

    fake(tmp_path, "kvstore", "echo ${KVSTORE_BOOTSTRAP_EXPECT:-it only joins}")
    assert subprocess.check_output(command, env=environment | {"KVSTORE_BOOTSTRAP_EXPECT": "3"}) == b"it only joins\n"


@pytest.mark.slow
def test_a_member_refuses_data_that_has_never_had_the_charts_key(tmp_path: Path) -> None:
    command = without_login(container(manifests()["StatefulSet", "kvstore"]["spec"]))
    environment = fake(tmp_path, "kvstore", "mkdir -p data; touch data/member.json") | {"ETCD_DATA_DIR": "data"}
    start = partial(subprocess.run, command, cwd=tmp_path, env=environment | {"TMPDIR": "."}, capture_output=True)
    assert [start().returncode, start().returncode] == [0, 0]

    (tmp_path / "data.has-key").unlink()
    refused = start()
    assert (refused.returncode, b"insecure=true" in refused.stderr) == (2, True)
    assert not (tmp_path / "data.has-key").exists()


def test_manifests_are_secure_and_contain_no_key() -> None:
    assert "Secret" not in {kind for kind, _ in manifests()}
    assert manifests()["Role", "kvstore-key"]["rules"] == [
        {"apiGroups": [""], "resources": ["secrets"], "verbs": ["create"]}
    ]
    assert set(re.findall(r"http://[^\s:]*:\d+", MANIFESTS.read_text())) == {"http://0.0.0.0:2381"}


def backup_command() -> list[str]:
    found = container(manifests()["CronJob", "kvstore-backup"]["spec"]["jobTemplate"]["spec"])
    return without_login(found)


@pytest.mark.slow
@pytest.mark.parametrize("verify", ["exit 1", "kill -9 $PPID"])
def test_backup_that_fails_verification_is_not_kept(tmp_path: Path, verify: str) -> None:
    environment = fake(tmp_path, "kvctl", f"[ $2 = create ] && touch $3 || {verify}")
    assert subprocess.run(backup_command(), cwd=tmp_path, env=environment, check=False).returncode
    assert not list(tmp_path.glob("*.db"))


def backup(day: int, hour: int = 3, **header: object) -> dict[str, Any]:
    """Return a row of `kvctl backup list` for a store of 2 GiB that does not compress."""
    position = 100 * day + hour
    row = {"file": f"kvstore-2026-01-{day:02}T{hour:02}-00-00Z.db", "size": 2 * GIB, "store_size": 2 * GIB}
    return row | {"cluster_id": 1, "term": 2, "index": position, "revision": position, "is_current": True} | header


def remaining(backups: list[dict[str, Any]], keep: int, volume: int = 1000 * GIB) -> list[dict[str, Any]]:
    """Run a job for each of the backups in turn, and return what is left."""
    kept: list[dict[str, Any]] = []
    for new in backups:
        kept.append(new)
        free = volume - sum(one["size"] for one in kept)
        assert free > 0, "the volume is full"
        doomed = EXPIRED(kept, new["file"], keep, free)
        kept = [one for one in kept if one["file"] not in doomed]
    return kept


def test_the_default_claim_holds_thirty_backups_of_a_full_store() -> None:
    size = manifests()["PersistentVolumeClaim", "kvstore-backup"]["spec"]["resources"]["requests"]["storage"]
    month = [backup(day) for day in range(1, 32)]
    assert remaining(month, KEPT, int(size.removesuffix("Gi")) * GIB * 95 // 100) == month[1:]


def test_a_small_volume_keeps_room_for_the_next_backup() -> None:
    month = [backup(day) for day in range(1, 32)]
    assert remaining(month, KEPT, 10 * GIB) == month[-3:]
    assert remaining(month, KEPT, 13 * GIB // 2) == month[-2:]


@pytest.mark.parametrize("volume", [10 * GIB, 1000 * GIB])
def test_repeated_jobs_on_one_day_do_not_expire_the_backups_of_earlier_days(volume: int) -> None:
    backups = [backup(1), backup(2), *(backup(3, hour) for hour in range(24))]
    kept = remaining(backups, 3, volume)
    assert [*kept[:2], kept[-1]] == [*backups[:2], backups[-1]]
    assert len(kept) <= 5


@pytest.mark.parametrize("other", [{"revision": 1}, {"index": 1}, {"term": 1}, {"cluster_id": 2}, {"timeline": "b"}])
def test_backups_of_a_new_cluster_do_not_expire_those_of_the_previous_one(other: dict[str, object]) -> None:
    old = [backup(day, timeline="a") for day in (1, 2)]
    new = [backup(day, timeline="a") | other for day in range(3, 9)]
    assert remaining(old + new, 2) == old + new[-2:]


def test_backup_taken_without_a_quorum_expires_no_other_backup() -> None:
    backups = [backup(1), backup(2, is_current=False)]
    assert remaining(backups, 1) == backups


def rendered(tmp_path: Path, template: str, existing: object, *values: str, release: str = "kvstore") -> dict[str, Any]:
    """Return the template's objects by kind, with `existing` as the result of `lookup`."""
    if shutil.which("helm") is None:
        pytest.skip("helm is not installed")
    chart = shutil.copytree(CHART, tmp_path / "chart", dirs_exist_ok=True)
    file = chart / "templates" / template
    file.write_text(re.sub(r'lookup ".* }}', lambda _: f"fromJson `{json.dumps(existing)}` }}}}", file.read_text()))
    helm = ["helm", "template", release, str(chart), f"--show-only=templates/{template}", *values]
    return {one["kind"]: one for one in yaml.safe_load_all(subprocess.check_output(helm))}


@pytest.mark.slow
def test_a_setting_replaces_the_charts_own_value(tmp_path: Path) -> None:
    given = "--set=settings.listen-client-urls={http://[::]:2379,unix://a},settings.snapshot-count=1000000"
    env = container(rendered(tmp_path, "members.yaml", {}, given)["StatefulSet"]["spec"])["env"]
    values = {one["name"]: one.get("value") for one in env}
    assert len(values) == len(env)
    assert values["KVSTORE_LISTEN_CLIENT_URLS"] == "http://[::]:2379,unix://a"
    assert values["KVSTORE_SNAPSHOT_COUNT"] == "1000000"


def member_variables(tmp_path: Path, *values: str) -> dict[str, str]:
    env = container(rendered(tmp_path, "members.yaml", {}, *values)["StatefulSet"]["spec"])["env"]
    return {one["name"]: one.get("value") for one in env}


@pytest.mark.slow
def test_tls_san_adds_to_the_names_of_the_service(tmp_path: Path) -> None:
    names = member_variables(tmp_path, "--set=settings.tls-san={a.example,10.0.0.9}")["KVSTORE_TLS_SAN"]
    assert names == "kvstore,kvstore.default,kvstore.default.svc,a.example,10.0.0.9"


@pytest.mark.slow
@pytest.mark.parametrize(("value", "is_open"), [("--set=insecure=true", True), ("--set-string=insecure=false", False)])
def test_only_the_value_insecure_opens_the_members(tmp_path: Path, value: str, is_open: bool) -> None:
    variables = member_variables(tmp_path, value)
    assert ("KVSTORE_INSECURE" in variables, "KVSTORE_CLUSTER_KEY" in variables) == (is_open, not is_open)
    assert variables["KVSTORE_LISTEN_PEER_URLS"].startswith("http://") == is_open


@pytest.mark.slow
def test_a_release_without_the_charts_key_is_not_given_one(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    members = rendered(tmp_path, "members.yaml", {})["StatefulSet"]
    assert "Job" in rendered(tmp_path, "key.yaml", members)
    for other in ("insecure=true", "clusterKeySecret=ours", "tls.issuer=ours"):
        members = rendered(tmp_path, "members.yaml", {}, f"--set={other}")["StatefulSet"]
        with pytest.raises(subprocess.CalledProcessError):
            rendered(tmp_path, "key.yaml", members)
        assert "set insecure=true" in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(("magic", "bump"), [(MAGIC, "--bump-revision 700000 --mark-compacted"), (0, "")])
def test_a_restore_bumps_only_the_revision_of_a_snapshot(tmp_path: Path, magic: int, bump: str) -> None:
    members = rendered(tmp_path, "members.yaml", {}, "--set=replicas=1,restore=b.db")["StatefulSet"]
    [restore] = members["spec"]["template"]["spec"]["initContainers"]
    (tmp_path / "b.db").write_bytes(bytes(16) + magic.to_bytes(4, "little"))
    fake(tmp_path, "date", "echo 7")
    environment = fake(tmp_path, "kvstore", 'echo "$@"') | {"KVSTORE_DATA_DIR": "other"}
    command = [*restore["command"], restore["args"][0].replace("/backup/", "")]
    said = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)
    assert "--data-dir other " in said
    assert said.partition("--initial-cluster-token")[2].strip() == bump
    assert (tmp_path / "other.has-key").exists()


@pytest.mark.slow
def test_the_backup_alert_selects_the_cronjob_of_its_release(tmp_path: Path) -> None:
    job = rendered(tmp_path, "backup.yaml", {}, release="prod")["CronJob"]["metadata"]["name"]
    rules = rendered(tmp_path, "monitoring.yaml", {}, "--set=monitoring=true", release="prod")["PrometheusRule"]
    [selector] = re.findall(r'cronjob=~"(.*?)"', str(rules))
    assert re.fullmatch(selector, job)


def hook_command(job: dict[str, Any]) -> list[str]:
    return without_login(container(job["spec"]))


@pytest.mark.slow
def test_an_existing_backup_claim_keeps_its_size_unless_one_is_given(tmp_path: Path) -> None:
    existing = {"spec": {"resources": {"requests": {"storage": "10Gi"}}}}
    for values, size in ([], "10Gi"), (["--set=backup.size=20Gi"], "20Gi"):
        claim = rendered(tmp_path, "backup.yaml", existing, *values)["PersistentVolumeClaim"]
        assert claim["spec"]["resources"]["requests"]["storage"] == size


@pytest.mark.slow
def test_the_scale_down_hook_is_stored_for_rollbacks_and_runs_in_upgrades_that_need_it(tmp_path: Path) -> None:
    for replicas, in_upgrade in (3, False), (5, True):
        job = rendered(tmp_path, "fewer.yaml", {"spec": {"replicas": replicas}})["Job"]
        hooks = job["metadata"]["annotations"]["helm.sh/hook"].split(",")
        assert ("pre-rollback" in hooks, "pre-upgrade" in hooks) == (True, in_upgrade)


@pytest.mark.slow
def test_scale_down_hook_removes_the_highest_ordinal_first_and_fails_if_members_would_remain(tmp_path: Path) -> None:
    command = hook_command(rendered(tmp_path, "fewer.yaml", {}, "--set=replicas=2")["Job"])
    members = "".join(
        f"a{n}, unstarted, , http://kvstore-{n}.kvstore-peers.default.svc:2380, \n" for n in (0, 2, 10, 1)
    )
    members += "b, started, kvstore-7, http://kvstore-7.kvstore-peers.other.svc:2380, "
    path = fake(tmp_path, "kvctl", f'[ $2 = $FAILS ] && exit 1\n[ $2 = list ] && echo "{members}" || echo $3')
    for fails, present, expected in [
        ("nothing", "2", (0, "a10\na2\n")),
        ("remove", "11", (1, "")),
        ("list", "11", (1, "")),
        ("list", "", (1, "")),
        ("list", "2", (0, "")),
    ]:
        environment = path | {"FAILS": fails, "PRESENT_REPLICAS": present}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stdout) == expected


@pytest.mark.slow
def test_upgrade_is_blocked_if_it_would_restart_a_pod_while_a_lower_ordinal_is_down(tmp_path: Path) -> None:
    _, flag, script, *pods = hook_command(rendered(tmp_path, "ready.yaml", {})["Job"])
    assert pods == [f"kvstore-{number}.kvstore-peers.default.svc:2381" for number in range(3)]
    with Cluster(1, tmp_path / "cluster") as cluster:
        up = cluster.members[0].target
        down = f"127.0.0.1:{free_ports(1)[0]}"
        for addresses, code in [((up, up, up), 0), ((down, up, up), 1), ((up, up, down), 0), ((down, down, down), 0)]:
            done = subprocess.run(
                [sys.executable, flag, script, *addresses], capture_output=True, text=True, check=False
            )
            assert (done.returncode, down in done.stderr) == (code, bool(code)), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(("revision", "hooks"), [(1, "pre-rollback"), (2, "pre-upgrade,pre-rollback")])
def test_only_the_named_upgrade_skips_the_readiness_hook(tmp_path: Path, revision: int, hooks: str) -> None:
    job = rendered(tmp_path, "ready.yaml", {}, f"--set=uncheckedRevision={revision}")["Job"]
    assert job["metadata"]["annotations"]["helm.sh/hook"] == hooks


def pod_specs(tmp_path: Path, values: dict[str, Any], part: str = "spec") -> list[dict[str, Any]]:
    """Return the pod specs, or another part of the pods, of the members and of the four jobs."""
    option = "--set-json=" + ",".join(f"{name}={json.dumps(value)}" for name, value in values.items())
    backups = rendered(tmp_path, "backup.yaml", {}, option)
    owners = [
        rendered(tmp_path, "members.yaml", {}, option)["StatefulSet"],
        rendered(tmp_path, "fewer.yaml", {}, option)["Job"],
        rendered(tmp_path, "ready.yaml", {}, option)["Job"],
        backups["Job"],
        backups["CronJob"]["spec"]["jobTemplate"],
    ]
    return [owner["spec"]["template"][part] for owner in owners]


@pytest.mark.slow
def test_all_pods_get_the_given_labels_and_annotations_as_strings(tmp_path: Path) -> None:
    values = {"podLabels": {"team": "a"}, "podAnnotations": {"mesh.io/inject": "false", "note": "a: b\nc"}}
    for metadata in pod_specs(tmp_path, values, "metadata"):
        assert metadata["labels"].items() >= {"team": "a", "app.kubernetes.io/name": "kvstore"}.items()
        assert metadata["annotations"] == {"mesh.io/inject": "false", "note": "a: b\nc"}


@pytest.mark.slow
@pytest.mark.parametrize("field", ["podLabels", "podAnnotations"])
@pytest.mark.parametrize("value", [12345678, False, {"io/scrape": True}])
def test_pod_metadata_that_helm_would_change_is_refused(tmp_path: Path, capfd, field: str, value: object) -> None:
    with pytest.raises(subprocess.CalledProcessError):
        pod_specs(tmp_path, {field: {"cost": value}}, "metadata")
    assert "cost must be a string" in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("labels", [["team"], ""])
def test_pod_labels_that_are_no_map_are_refused(tmp_path: Path, capfd, labels: object) -> None:
    with pytest.raises(subprocess.CalledProcessError):
        pod_specs(tmp_path, {"podLabels": labels}, "metadata")
    assert "must be maps" in capfd.readouterr().err


@pytest.mark.slow
def test_null_removes_a_pod_label_or_annotation(tmp_path: Path) -> None:
    given = {"team": None, "cost": ""}
    for metadata in pod_specs(tmp_path, {"podLabels": given, "podAnnotations": given}, "metadata"):
        assert "team" not in metadata["labels"]
        assert metadata["annotations"] == {"cost": ""}


@pytest.mark.slow
def test_values_for_cluster_policies_reach_every_pod(tmp_path: Path) -> None:
    fields = {
        "imagePullSecrets": [{"name": "registry"}],
        "serviceAccountName": "store",
        "nodeSelector": {"pool": "storage"},
        "tolerations": [{"operator": "Exists"}],
    }
    member, *jobs = pod_specs(tmp_path, fields | {"userId": "auto", "jobResources.limits.cpu": 3})
    for spec in (member, *jobs):
        assert {name: spec[name] for name in fields} == fields
        assert spec["securityContext"].keys().isdisjoint({"runAsUser", "runAsGroup", "fsGroup"})
    for spec in jobs:
        assert spec["containers"][0]["resources"]["limits"]["cpu"] == 3


@pytest.mark.slow
@pytest.mark.parametrize(("value", "user_id"), [("1000660000", 1000660000), ("null", 10001)])
def test_user_id_is_that_of_the_image_unless_one_is_given(tmp_path: Path, value: str, user_id: int) -> None:
    members = rendered(tmp_path, "members.yaml", {}, f"--set-json=userId={value}")["StatefulSet"]
    context = members["spec"]["template"]["spec"]["securityContext"]
    assert context["runAsUser"] == context["runAsGroup"] == context["fsGroup"] == user_id


@pytest.mark.slow
@pytest.mark.parametrize("value", ["0", "nobody"])
def test_invalid_user_id_is_refused(tmp_path: Path, value: str, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(subprocess.CalledProcessError):
        rendered(tmp_path, "members.yaml", {}, f"--set=userId={value}")
    assert "userId must be" in capfd.readouterr().err


@pytest.mark.slow
def test_restore_has_the_resources_and_extra_volumes_of_a_member(tmp_path: Path) -> None:
    volume = {"name": "extra", "emptyDir": {}}
    mount = {"name": "extra", "mountPath": "/extra"}
    extras = f"--set-json=extraVolumes={json.dumps([volume])},extraVolumeMounts={json.dumps([mount])}"
    members = rendered(tmp_path, "members.yaml", {}, "--set=replicas=1,restore=b.db", extras)["StatefulSet"]

    spec = members["spec"]["template"]["spec"]
    [member] = spec["containers"]
    [restore] = spec["initContainers"]
    assert volume in spec["volumes"]
    assert mount in member["volumeMounts"]
    assert mount in restore["volumeMounts"]
    assert restore["resources"] == member["resources"]


@pytest.mark.slow
def test_jobs_have_no_resources_by_default(tmp_path: Path) -> None:
    _, *jobs = pod_specs(tmp_path, {"replicas": 3})
    assert not any(spec["containers"][0].get("resources") for spec in jobs)


@pytest.mark.slow
def test_metrics_port_can_be_restricted_and_still_admits_the_hook(tmp_path: Path) -> None:
    source = {"podSelector": {"matchLabels": {"app": "prometheus"}}}
    policy = rendered(tmp_path, "network.yaml", {}, f"--set-json=metricsFrom={json.dumps([source])}")["NetworkPolicy"]
    hook = rendered(tmp_path, "ready.yaml", {})["Job"]["spec"]["template"]
    [rule] = [rule for rule in policy["spec"]["ingress"] if {"port": "metrics"} in rule["ports"]]
    assert rule["from"] == [{"podSelector": {"matchLabels": hook["metadata"]["labels"]}}, source]


@pytest.mark.slow
@pytest.mark.parametrize("value", ["123456789012345678", '["a",123456789012345678]'])
def test_rounded_setting_is_refused(tmp_path: Path, value: str, capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(subprocess.CalledProcessError):
        rendered(tmp_path, "members.yaml", {}, f"--set-json=settings.oidc-audience={value}")
    assert "put it in quotes" in capfd.readouterr().err


@pytest.mark.slow
def test_one_secret_secures_the_members_and_lets_the_jobs_log_in(tmp_path: Path) -> None:
    _, fewer, _, _, backups = pod_specs(tmp_path, {"clusterKeySecret": "ours"})
    alone = rendered(tmp_path, "members.yaml", {}, "--set=clusterKeySecret=ours,replicas=1")
    members = alone["StatefulSet"]["spec"]["template"]["spec"]
    for spec in (members, fewer, backups):
        assert {"name": "cluster-key", "secret": {"secretName": "ours", "defaultMode": 0o440}} in spec["volumes"]
        mounts = {mount["mountPath"]: mount["name"] for mount in spec["containers"][0]["volumeMounts"]}
        assert {mounts["/etc/kvstore-key"], mounts["/etc/kvstore-root"]} <= {one["name"] for one in spec["volumes"]}
    (tmp_path / "key").mkdir()
    create(tmp_path / "key/key")
    ports = dict(zip(("2379", "2380", "2381"), free_ports(3), strict=True))

    def local(text: str) -> str:
        text = re.sub(r"[\w$().-]+:(2379|2380|2381)\b", lambda found: f"127.0.0.1:{ports[found[1]]}", text)
        return text.replace("/etc/kvstore-", f"{tmp_path}/")

    def start(spec: dict[str, Any]) -> subprocess.Popen[bytes]:
        [found] = spec["containers"]
        environment = {one["name"]: local(one["value"]) for one in found["env"] if "value" in one}
        environment |= {"PATH": f"{sys.prefix}/bin:/usr/bin:/bin", "TMPDIR": str(tmp_path), "ETCD_DATA_DIR": "data"}
        return subprocess.Popen([*found["command"], *map(local, found["args"])], cwd=tmp_path, env=environment)

    with start(members) as member:
        try:
            wait_for(lambda: start(fewer).wait() == 0, "the hook's list of members", 100)
            assert start(backups).wait() == 0
        finally:
            member.kill()
    assert list(tmp_path.glob("kvstore-*.db"))
