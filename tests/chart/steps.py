"""The steps that the test performs on a Helm release, and the client that writes during them."""

import itertools
import json
import re
import subprocess
import time
from pathlib import Path
from typing import Any

from kvstore.client import SyncClient
from kvstore.client.errors import ClientError
from tests.chart.network import background
from tests.chart.nodes import Nodes
from tests.chart.pod import DEFAULT, read
from tests.compat.suites.kubernetes import Api
from tests.docs.machines import page_blocks
from tests.support.waiting import wait_for

SERVICE = "kvstore.default.svc:2379"
UPGRADE = "helm upgrade kvstore ~/kvstore/deploy/chart --reuse-values"
# The namespace's ResourceQuota refuses jobs without resources. An omitted memory request would be as high as the limit.
JOB_RESOURCES = "--set jobResources.requests.cpu=100m,jobResources.requests.memory=256Mi,jobResources.limits.memory=2Gi"
TIMEOUT_SECONDS = 180


def shell(command: str, succeeds: bool = True) -> str:
    done = subprocess.run(["bash", "-ec", command], capture_output=True, text=True, check=False)
    with (Path.home() / "commands.log").open("a") as log:
        log.write(f"$ {command}\n{done.stdout}{done.stderr}\n")
    assert (done.returncode == 0) == succeeds, f"{command}\nexited with {done.returncode}: {done.stdout}{done.stderr}"
    return done.stdout


def paste(section: str, file: str = "") -> str:
    """Run a block of the manual, with `file` in place of the example's backup."""
    return shell(re.sub(r"(?<=^file=)\S+", file, page_blocks()[f"kubernetes#{section}"]))


def install_chart() -> None:
    """Run the manual's `helm install` with resources for the jobs. Upgrades and rollbacks keep them."""
    command = page_blocks()["kubernetes#install:2"].strip()
    shell(f"{command} {JOB_RESOURCES}")


class Writer:
    """Writes one new key after the other through the Service, and remembers those that were acknowledged."""

    def __init__(self) -> None:
        self.acknowledged: list[str] = []
        self.expected_lost: set[str] = set()
        self._failed = 0
        self._longest = 0.0
        background(self._write)

    def _write(self) -> None:
        with SyncClient(SERVICE) as client:
            last = None
            for key in (f"written/{number:06}" for number in itertools.count()):
                try:
                    client.put(key, key)
                except ClientError:
                    self._failed += last is not None
                else:
                    self.acknowledged.append(key)
                    self._longest = max(self._longest, time.monotonic() - (last or time.monotonic()))
                    last = time.monotonic()
                time.sleep(0.1)

    def missing(self) -> set[str]:
        """Wait for one more write, and return the acknowledged keys that the cluster does not have."""
        count = len(self.acknowledged)
        wait_for(lambda: len(self.acknowledged) > count, "a write succeeds", TIMEOUT_SECONDS)
        expected = set(self.acknowledged)
        return expected - set(shell(f"kvctl --endpoints {SERVICE} get written/ --prefix --keys-only").split())

    def check(self) -> str:
        lost = self.missing() - self.expected_lost
        assert not lost, f"{len(lost)} acknowledged writes are lost, from {min(lost)} on"
        failed = self._failed
        longest = self._longest
        self._failed = 0
        self._longest = 0.0
        losses = "no others lost" if self.expected_lost else "none lost"
        return f"{len(self.acknowledged)} writes so far, {losses}, {failed} failed, longest pause {longest:.1f} s"


class Release:
    """The steps of the test. The report shows each step's docstring as its title, followed by its return value."""

    def __init__(self, api: Api, nodes: Nodes) -> None:
        self._api = api
        self._nodes = nodes
        self.writer = Writer()

    def install(self) -> str:
        """install --wait"""
        install_chart()
        claim = read(self._api, f"{DEFAULT}/persistentvolumeclaims/kvstore-backup")["status"]
        assert claim["phase"] == "Bound", claim
        assert "is not a setting" not in self._nodes.logs["kvstore-0"].read_text()
        return f"{self._voters(3)}, backup claim of {claim['capacity']['storage']} bound"

    def refuse_upgrade(self) -> str:
        """upgrade with kvstore-0 down"""
        node = self._take_down("kvstore-0")
        before = self._pods()
        shell(f"{UPGRADE} --set settings.auto-compaction-retention=1h", succeeds=False)
        assert "kvstore-0.kvstore-peers" in shell("kubectl logs job/kvstore-ready")
        assert self._pods() == before
        shell(f"kubectl uncordon {node} && kubectl wait --for=condition=Ready pod/kvstore-0 --timeout=3m")
        return "refused by the hook, no pod restarted"

    def upgrade(self) -> str:
        """upgrade with kvstore-2 down"""
        node = self._take_down("kvstore-2")
        before = self._pods()
        shell(f"{UPGRADE} --set settings.auto-compaction-retention=1h")
        wait_for(lambda: self._pods().get("kvstore-2") not in (None, before["kvstore-2"]), "the rollout begins")
        self.writer.missing()
        assert self._pods().items() & before.items() == {(name, before[name]) for name in ("kvstore-0", "kvstore-1")}
        shell(f"kubectl uncordon {node} && kubectl rollout status statefulset/kvstore --timeout=5m")
        assert not self._pods().items() & before.items()
        return f"the others restarted after it was back, {self._voters(3)}"

    def grow(self) -> str:
        """scale from 3 to 5"""
        shell(f"{UPGRADE} --wait --set replicas=5")
        return self._voters(5)

    def shrink(self) -> str:
        """scale from 5 to 3"""
        shell(f"{UPGRADE} --wait --set replicas=3")
        return self._voters(3)

    def grow_again(self) -> str:
        """scale to 5 on the old volumes"""
        shell(f"{UPGRADE} --wait --set replicas=5")
        assert "joining as a new member" in self._nodes.logs["kvstore-4"].read_text()
        return self._voters(5)

    def roll_back(self) -> str:
        """rollback to revision 1"""
        shell("helm rollback kvstore 1 --wait && kubectl rollout status statefulset/kvstore --timeout=5m")
        return self._voters(3)

    def back_up(self) -> str:
        """backup job"""
        self._before_backup = set(self.writer.acknowledged)
        paste("take-and-list-backups")
        [self._file] = set(re.findall(r"kvstore-[\dT-]+Z\.db", paste("take-and-list-backups:2")))
        return self._file

    def restore(self) -> str:
        """restore"""
        paste("restore", self._file)
        newer = self.writer.expected_lost = self.writer.missing()
        assert not newer & self._before_backup, "the backup lacks writes that were acknowledged before it"
        assert newer, "the members were not restored"
        # The missing keys are consecutive: those written between the backup and the stop of the old members.
        assert [key for key in self.writer.acknowledged if min(newer) <= key <= max(newer)] == sorted(newer)
        return f"{self._voters(3)}, lost the {len(newer)} writes that were newer than the backup"

    def uninstall(self) -> str:
        """uninstall, and install again"""
        shell("helm uninstall kvstore --wait")
        wait_for(lambda: not self._pods(), "the members' pods are gone", TIMEOUT_SECONDS)
        claims = shell("kubectl get pvc -o name").replace("persistentvolumeclaim/", "").split()
        assert claims == ["data-kvstore-0", "data-kvstore-1", "data-kvstore-2", "kvstore-backup"], claims
        install_chart()
        return f"{len(claims)} claims kept, {self._voters(3)}"

    def delete_backup(self) -> str:
        """delete a backup by hand"""
        assert f"removed '{self._file}'" in paste("delete-backups", self._file)
        return "it had outlived the release"

    def _pods(self) -> dict[str, str]:
        """Return the UIDs of the members' pods by name."""
        pods = read(self._api, f"{DEFAULT}/pods?labelSelector=app.kubernetes.io/component=member")["items"]
        return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in pods}

    def _take_down(self, pod: str) -> str:
        """Leave the pod pending, by cordoning the node that has its volume. Returns that node."""
        node: str = read(self._api, f"{DEFAULT}/pods/{pod}")["spec"]["nodeName"]
        shell(f"kubectl cordon {node} && kubectl delete pod {pod}")
        wait_for(lambda: pod in self._pods(), f"{pod} is created again")
        return node

    def _voters(self, count: int) -> str:
        """Check that exactly the first `count` pods exist and are members, and that all of them vote."""
        names = [f"kvstore-{number}" for number in range(count)]
        wait_for(lambda: sorted(self._pods()) == names, f"the pods are {names}", TIMEOUT_SECONDS)
        self.writer.missing()
        members: list[Any] = json.loads(shell(f"kvctl --endpoints {SERVICE} member list -w json"))["members"]
        assert sorted((one.get("name", ""), one.get("isLearner", False)) for one in members) == [
            (name, False) for name in names
        ], members
        return f"{count} voters"


STEPS = (
    Release.install,
    Release.refuse_upgrade,
    Release.upgrade,
    Release.grow,
    Release.shrink,
    Release.grow_again,
    Release.roll_back,
    Release.back_up,
    Release.restore,
    Release.uninstall,
    Release.delete_backup,
)
