"""The steps that the test performs on a Helm release, and the client that writes during them."""

import itertools
import json
import re
import shlex
import subprocess
import time
from pathlib import Path
from typing import Any

from kvstore.client import SyncClient
from kvstore.client.errors import ClientError
from kvstore.version import VERSION
from tests.compat.suites.kubernetes import Api
from tests.project.docs.machines import page_blocks
from tests.support.releases import previous_version
from tests.support.stranger import captured, packet_socket, refusals
from tests.support.waiting import wait_for
from tools.live.chart.network import Network, background
from tools.live.chart.nodes import Nodes
from tools.live.chart.pod import DEFAULT, read

SERVICE = "kvstore.default.svc"
KEY = "kubectl get secret kvstore-key -o 'jsonpath={.data.key}'"
UPGRADE = "helm upgrade kvstore ~/kvstore/deploy/chart --reuse-values"
# The namespace's ResourceQuota refuses jobs without resources. An omitted memory request would be as high as the limit.
JOB_RESOURCES = "--set jobResources.requests.cpu=100m,jobResources.requests.memory=256Mi,jobResources.limits.memory=2Gi"
TIMEOUT_SECONDS = 180


def shell(command: str, succeeds: bool = True) -> str:
    done = subprocess.run(["bash", "-ec", command], capture_output=True, text=True, check=False)
    with (Path.home() / "commands.log").open("a") as log:
        log.write(f"$ {command}\n{done.stdout}{done.stderr}\n")
    assert (done.returncode == 0) == succeeds, f"{command}\nexited with {done.returncode}: {done.stdout}{done.stderr}"
    return done.stdout if succeeds else done.stderr


def install_chart(options: str = "") -> None:
    """Run the manual's `helm install` with resources for the jobs. Upgrades and rollbacks keep them."""
    command = page_blocks()["kubernetes#install:2"].strip()
    shell(f"{command} {JOB_RESOURCES} {options}")


def url_of(user: str) -> str:
    return f"kvstores://{SERVICE}?credentials={Path.home() / user}"


class Writer:
    """Writes one new key after the other through the Service, and remembers those that were acknowledged."""

    def __init__(self) -> None:
        self.url = ""  # nothing is written while this is empty
        self.acknowledged: list[str] = []
        self.expected_lost: set[str] = set()
        self.failed: list[str] = []
        self._longest = 0.0
        self._keys = (f"written/{number:06}" for number in itertools.count())

    def connect(self, url: str) -> None:
        self.url = url
        background(self._write, url)

    def _write(self, url: str) -> None:
        with SyncClient(url) as client:
            last = None
            while self.url == url:
                key = next(self._keys)
                try:
                    client.put(key, key)
                except ClientError as error:
                    self.failed += [] if last is None else [error.message]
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
        return expected - set(shell(f"kvctl --endpoints '{self.url}' get written/ --prefix --keys-only").split())

    def check(self) -> str:
        lost = self.missing() - self.expected_lost
        assert not lost, f"{len(lost)} acknowledged writes are lost, from {min(lost)} on"
        failed = f"{len(self.failed)} failed" + "".join(f" ({message})" for message in set(self.failed))
        longest = self._longest
        self.failed = []
        self._longest = 0.0
        losses = "no others lost" if self.expected_lost else "none lost"
        return f"{len(self.acknowledged)} writes so far, {losses}, {failed}, longest pause {longest:.1f} s"


class Release:
    """The steps of the test. The report shows each step's docstring as its title, followed by its return value."""

    def __init__(self, api: Api, nodes: Nodes, network: Network) -> None:
        self._api = api
        self._nodes = nodes
        self._network = network
        self.writer = Writer()

    def install(self) -> str:
        """install --wait"""
        install_chart()
        self._connect_as_root()
        claim = read(self._api, f"{DEFAULT}/persistentvolumeclaims/kvstore-backup")["status"]
        assert claim["phase"] == "Bound", claim
        assert "is not a setting" not in self._log("kvstore-0")
        return f"{self._voters(3)}, backup claim of {claim['capacity']['storage']} bound"

    def connect(self) -> str:
        """connect a program"""
        self._paste("connect-a-program")
        assert "tls.key" in shell("kubectl describe secret kvstore-shop")
        kvctl = f"kvctl --endpoints '{url_of('shop')}'"
        shell(f"{kvctl} put shop/status open")
        assert "permission denied" in shell(f"{kvctl} get written/", succeeds=False)
        return "it may use only its prefix"

    def refuse_strangers(self) -> str:
        """a pod without credentials"""
        namespace, _ = self._network.attach()
        reasons = refusals(["nsenter", f"--net=/run/netns/{namespace}"], "kvstore-0.kvstore-peers.default.svc")
        self._network.detach(namespace)
        packets = captured(packet_socket(), self.writer.missing)
        assert packets
        assert b"written/" not in packets
        return "".join(f"\n    {line}" for line in (*reasons, f"no key in {len(packets)} bytes, {self._voters(3)}"))

    def limit_the_job(self) -> str:
        """the permissions of the key's job"""
        listing = "kubectl auth can-i --list --no-headers --as system:serviceaccount:default:{} | tr -s ' '"
        job, anyone = (set(shell(listing.format(account)).splitlines()) for account in ("kvstore-key", "default"))
        assert job - anyone == {"secrets [] [] [create]"}, job
        key = shell(KEY)
        assert key not in shell("helm get all kvstore")
        return "create secrets; Helm's record has no key"

    def lose_the_key(self) -> str:
        """lose the Secret, and run the job"""
        key = shell(KEY)
        shell("kubectl delete secret kvstore-key")
        shell(f"{UPGRADE} --set jobResources.requests.cpu=101m")  # only the jobs change
        wait_for(lambda: "so no key is created" in self._key_logs(), "the job refuses", TIMEOUT_SECONDS)
        shell(KEY, succeeds=False)
        self._paste("the-cluster-key")
        assert shell(KEY) == key
        return "no other key was created, and the manual brought it back"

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
        assert "joining as a new member" in self._log("kvstore-4")
        return self._voters(5)

    def roll_back(self) -> str:
        """rollback to revision 1"""
        shell("helm rollback kvstore 1 --wait && kubectl rollout status statefulset/kvstore --timeout=5m")
        return self._voters(3)

    def back_up(self) -> str:
        """backup job"""
        self._before_backup = set(self.writer.acknowledged)
        self._paste("take-and-list-backups")
        [self._file] = set(re.findall(r"kvstore-[\dT-]+Z\.db", self._paste("take-and-list-backups:2")))
        return self._file

    def restore(self) -> str:
        """restore"""
        before = self._revision()
        self._paste("restore", self._file)
        result = self._check_restored()
        assert self._revision() > before + 10**9
        return result

    def _check_restored(self) -> str:
        newer = self.writer.expected_lost = self.writer.missing()
        assert not newer & self._before_backup, "the backup lacks writes that were acknowledged before it"
        assert newer, "the members were not restored"
        # The missing keys are consecutive: those written between the backup and the stop of the old members.
        assert [key for key in self.writer.acknowledged if min(newer) <= key <= max(newer)] == sorted(newer)
        return f"{self._voters(3)}, lost the {len(newer)} writes that were newer than the backup"

    def uninstall(self) -> str:
        """uninstall, and install again"""
        key = shell(KEY)
        self._uninstall()
        claims = shell("kubectl get pvc -o name").replace("persistentvolumeclaim/", "").split()
        assert claims == ["data-kvstore-0", "data-kvstore-1", "data-kvstore-2", "kvstore-backup"], claims
        install_chart()
        assert shell(KEY) == key
        return f"{len(claims)} claims and the key kept, {self._voters(3)}"

    def install_without_the_key(self) -> str:
        """uninstall, lose the Secret, and install again"""
        self._uninstall()
        shell("kubectl delete secret kvstore-key")
        install_chart()
        self._connect_as_root("new-root")
        return f"a new key, {self._voters(3)}"

    def delete_backup(self) -> str:
        """delete a backup by hand"""
        assert f"removed '{self._file}'" in self._paste("delete-backups", self._file)
        return "it had outlived the release"

    def install_previous(self) -> str:
        """install the previous release"""
        shell(f"helm install kvstore ~/previous/deploy/chart --wait {JOB_RESOURCES}")
        self.writer.connect(f"kvstore://{SERVICE}")
        assert self._versions() == {previous_version()}
        assert b"written/" in captured(packet_socket(), self.writer.missing)
        return f"{self._voters(3)}, and a capture shows its keys"

    def refuse_plain_upgrade(self) -> str:
        """upgrade without a value"""
        before = self._pods()
        for upgrade in (UPGRADE, UPGRADE.replace("--reuse-values", JOB_RESOURCES)):
            assert "set insecure=true" in shell(upgrade, succeeds=False)
        assert self._pods() == before
        return "refused, no pod restarted"

    def upgrade_plain(self) -> str:
        """upgrade with insecure=true"""
        shell(f"{UPGRADE} --set insecure=true && kubectl rollout status statefulset/kvstore --timeout=5m")
        assert self._versions() == {VERSION}
        assert not self.writer.failed, self.writer.failed
        return self._voters(3)

    def apply_over_plain(self) -> str:
        """apply the output of helm template, without the value and then with it"""
        render = f"helm template kvstore ~/kvstore/deploy/chart --no-hooks {JOB_RESOURCES}"
        apply = "kubectl apply --server-side --force-conflicts -f -"
        before = self._pods()
        shell(f"{render} | {apply}")
        wait_for(lambda: "set the value insecure=true" in self._key_logs(), "the job refuses", TIMEOUT_SECONDS)
        shell(KEY, succeeds=False)
        shell(f"{render} --set insecure=true | {apply} && kubectl rollout status statefulset/kvstore --timeout=5m")
        shell("kubectl delete job -l app.kubernetes.io/instance=kvstore --cascade=foreground")
        shell("kubectl delete serviceaccount,role,rolebinding kvstore-key")  # as Argo CD prunes them
        assert self._pods()["kvstore-0"] == before["kvstore-0"]
        assert not self.writer.failed, self.writer.failed
        return f"the job made no key, {self._voters(3)}"

    def install_over_plain(self) -> str:
        """install over plain volumes, without the value and then with it"""
        self._uninstall()
        stored = "cat ~/volumes/pvc-*/data/member.json"
        before = shell(stored)
        install_chart("--wait=hookOnly")
        wait_for(lambda: len(self._pods()) == 3, "the pods exist", TIMEOUT_SECONDS)
        wait_for(lambda: all("insecure=true" in self._log(pod) for pod in self._pods()), "they refuse", TIMEOUT_SECONDS)
        assert shell(stored) == before
        # kubectl would wait for ever for a pod that is recreated before it looks.
        shell(f"{UPGRADE} --set insecure=true && kubectl delete pod --wait=false -l app.kubernetes.io/component=member")
        shell("kubectl rollout status statefulset/kvstore --timeout=5m")
        return f"the members said what to set, {self._voters(3)}"

    def secure_by_restore(self) -> str:
        """restore with insecure=false"""
        self._paste("restore", self._file, {"--set replicas=1": "--set replicas=1,insecure=false"})
        self._connect_as_root()
        return self._check_restored()

    def apply(self) -> str:
        """kubectl apply"""
        shell("kubectl delete quota compute")  # the file's jobs have no resources
        shell("kubectl apply -f ~/kvstore/deploy/kubernetes.yaml")
        shell("kubectl rollout status statefulset/kvstore --timeout=5m")
        self._connect_as_root()
        return self._voters(3)

    def apply_again(self) -> str:
        """run the key's job again"""
        key = shell(KEY)
        shell("kubectl delete job --all --cascade=foreground && kubectl apply -f ~/kvstore/deploy/kubernetes.yaml")
        wait_for(lambda: "stays as it is" in self._key_logs(), "the job has run", TIMEOUT_SECONDS)
        assert shell(KEY) == key
        return "the key stayed"

    def delete(self) -> None:
        """Leave nothing for the next scenario."""
        self.writer.url = ""
        shell("helm uninstall kvstore --wait --ignore-not-found")
        shell("kubectl delete statefulset,job,pvc,secret -l app.kubernetes.io/instance=kvstore --cascade=foreground")

    def _uninstall(self) -> None:
        shell("helm uninstall kvstore --wait")
        wait_for(lambda: not self._pods(), "the members' pods are gone", TIMEOUT_SECONDS)

    def _paste(self, section: str, file: str = "", edits: dict[str, str] | None = None) -> str:
        """Run a block of the manual, with `file` in place of the example's backup."""
        text = re.sub(r"(?<=^file=)\S+", file, page_blocks()[f"kubernetes#{section}"])
        inside = shlex.join(self._nodes.newest["kvstore-0"].exec_prefix())
        for old, new in ({"kubectl exec kvstore-0 --": inside} | (edits or {})).items():
            text = text.replace(old, new)
        return shell(text)

    def _connect_as_root(self, folder: str = "root") -> None:
        shell(f"{KEY} | base64 -d | kvstore key credentials /dev/stdin root ~/{folder}")
        self.writer.connect(url_of(folder))

    def _log(self, pod: str) -> str:
        return self._nodes.newest[pod].log.read_text() if pod in self._nodes.newest else ""

    def _key_logs(self) -> str:
        pods = read(self._api, f"{DEFAULT}/pods?labelSelector=app.kubernetes.io/component=key")["items"]
        return "".join(self._log(pod["metadata"]["name"]) for pod in pods)

    def _revision(self) -> int:
        return int(json.loads(shell(f"kvctl --endpoints '{self.writer.url}' get a -w json"))["header"]["revision"])

    def _versions(self) -> set[str]:
        return set(re.findall(r"\b\d+\.\d+\.\d+(?:\.dev0)?(?![.\d])", shell(f"kvctl --endpoints {SERVICE}:2379 peers")))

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
        members: list[Any] = json.loads(shell(f"kvctl --endpoints '{self.writer.url}' member list -w json"))["members"]
        assert sorted((one.get("name", ""), one.get("isLearner", False)) for one in members) == [
            (name, False) for name in names
        ], members
        return f"{count} voters"


SCENARIOS = {
    "plain": (
        Release.install_previous,
        Release.refuse_plain_upgrade,
        Release.upgrade_plain,
        Release.apply_over_plain,
        Release.install_over_plain,
        Release.back_up,
        Release.secure_by_restore,
        Release.refuse_strangers,
    ),
    "default": (
        Release.install,
        Release.connect,
        Release.refuse_strangers,
        Release.limit_the_job,
        Release.lose_the_key,
        Release.refuse_upgrade,
        Release.upgrade,
        Release.grow,
        Release.shrink,
        Release.grow_again,
        Release.roll_back,
        Release.back_up,
        Release.restore,
        Release.uninstall,
        Release.install_without_the_key,
        Release.delete_backup,
    ),
    "manifests": (Release.apply, Release.refuse_strangers, Release.apply_again),
}
