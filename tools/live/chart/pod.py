"""Stands in for the kubelet's work on one pod: it runs the rendered commands and probes, and reports their status.

A container is a process in the pod's network namespace, with the pod's user, volumes and a read-only root. In place of
the image, it sees this machine's programs, this checkout, and the variables and entry point of deploy/Dockerfile. An
image with the previous release's tag has that release's code.
"""

import base64
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

import psutil

from tests.compat.suites.kubernetes import Api
from tests.support.builds import build_of
from tests.support.releases import previous_release, previous_version
from tools.live.chart.network import Network

ROOT = Path(__file__).parents[3]
DEFAULT = "/api/v1/namespaces/default"
DOCKERFILE = (ROOT / "deploy/Dockerfile").read_text()
IMAGE_VARIABLES = dict(re.findall(r"\b(ETCD_\w+)=(\S+)", DOCKERFILE)) | {"PATH": f"{sys.prefix}/bin:/usr/bin:/bin"}
ENTRYPOINT = json.loads(re.findall(r"^ENTRYPOINT (.*)", DOCKERFILE, re.MULTILINE)[-1])
WORKDIR = re.findall(r"^WORKDIR (.*)", DOCKERFILE, re.MULTILINE)[-1]
SYSTEM = ("/usr", "/bin", "/lib", "/lib64", "/etc/alternatives", "/etc/resolv.conf", "/etc/ssl/certs")
IMAGE_FOLDERS = (*SYSTEM, sys.base_prefix, str(ROOT))
POLL_SECONDS = 0.2


def now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def read(api: Api, path: str) -> Any:
    status, found = api("GET", path)
    assert status == 200, found
    return found


class Pod:
    def __init__(self, api: Api, network: Network, folder: Path, pod: Any) -> None:
        self.is_deleted = False
        self._api = api
        self._network = network
        self._metadata = pod["metadata"]
        self._spec = pod["spec"]
        self._path = f"{DEFAULT}/pods/{self._metadata['name']}"
        self._folder = folder
        self.log = folder / "logs" / f"{self._metadata['name']}.{self._metadata['uid'][:8]}.log"
        self.log.touch()
        self._restarts = 0
        self._has_exited = False

    def run(self) -> None:
        self._volumes = {volume["name"]: self._volume(volume) for volume in self._spec.get("volumes", ())}
        self._namespace, self._address = self._network.attach()
        [main] = self._spec["containers"]
        for container in self._spec.get("initContainers", ()):
            self._keep_running(container, lambda code: code != 0)
        self._keep_running(main, lambda _: self._spec["restartPolicy"] == "Always")
        self._network.detach(self._namespace)
        while not self.is_deleted:
            time.sleep(POLL_SECONDS)
        if not self._has_exited:
            self._report("Failed", main, {"terminated": {"exitCode": 137}})
        self._api("DELETE", self._path, {"gracePeriodSeconds": 0, "preconditions": {"uid": self._metadata["uid"]}})

    def exec_prefix(self) -> list[str]:
        """Return what stands in for `kubectl exec POD --`."""
        [main] = self._spec["containers"]
        return self._command(main | {"command": [], "args": []}, self._variables(main))

    def _keep_running(self, container: Any, restarts: Callable[[int], bool]) -> None:
        delay = 0
        while not self.is_deleted:
            code = self._run_container(container)
            if not restarts(code):
                if container in self._spec["containers"]:
                    state = {"terminated": {"exitCode": code, "finishedAt": now()}}
                    self._report("Failed" if code else "Succeeded", container, state)
                    self._has_exited = True
                return
            self._report("Running", container, {"waiting": {"reason": "CrashLoopBackOff"}})
            deadline = time.monotonic() + delay
            while time.monotonic() < deadline and not self.is_deleted:
                time.sleep(POLL_SECONDS)
            self._restarts += 1
            delay = min(2 * delay or 10, 300)

    def _run_container(self, container: Any) -> int:
        variables = self._variables(container)
        with self.log.open("ab") as log:
            command = self._command(container, variables)
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        running = {"running": {"startedAt": now()}}
        probes = {
            kind: container[f"{kind}Probe"]
            for kind in ("startup", "liveness", "readiness")
            if f"{kind}Probe" in container
        }
        due = dict.fromkeys(probes, 0.0)
        failures = dict.fromkeys(probes, 0)
        is_ready = "readiness" not in probes
        self._report("Running", container, running, is_ready)
        is_alive = True
        while process.poll() is None and is_alive and not self.is_deleted:
            for kind in ["startup"] if "startup" in probes else list(probes):
                probe = probes[kind]
                if time.monotonic() < due[kind]:
                    continue
                due[kind] = time.monotonic() + probe["periodSeconds"]
                failures[kind] = 0 if self._probe(container, probe) else failures[kind] + 1
                has_failed = failures[kind] >= probe["failureThreshold"]
                if kind != "readiness":
                    is_alive = is_alive and not has_failed
                elif has_failed if is_ready else not failures[kind]:
                    is_ready = not is_ready
                    self._report("Running", container, running, is_ready)
                if kind == "startup" and not failures[kind]:
                    del probes[kind]
            time.sleep(POLL_SECONDS)
        with suppress(psutil.NoSuchProcess, subprocess.TimeoutExpired):
            if process.poll() is None:
                for child in psutil.Process(process.pid).children():  # process 1 of the container
                    child.terminate()
                    process.wait(self._spec["terminationGracePeriodSeconds"])
        if process.poll() is None:
            with suppress(psutil.NoSuchProcess):
                for child in psutil.Process(process.pid).children():
                    child.kill()
            process.kill()
        return process.wait()

    def _probe(self, container: Any, probe: Any) -> bool:
        request = probe["httpGet"]
        [port] = [one["containerPort"] for one in container["ports"] if one["name"] == request["port"]]
        url = f"http://{self._address}:{port}{request['path']}"
        try:
            build_opener(ProxyHandler({})).open(url, timeout=probe["timeoutSeconds"]).close()
        except OSError:
            return False
        return True

    def _command(self, container: Any, variables: dict[str, str]) -> list[str]:
        security = self._spec["securityContext"]
        command = ["nsenter", f"--net=/run/netns/{self._namespace}"]
        command += ["bwrap", "--unshare-pid", "--as-pid-1", "--proc", "/proc", "--dev", "/dev", "--dir", WORKDIR]
        for mount in container.get("volumeMounts", ()):
            option = "--ro-bind" if mount.get("readOnly") else "--bind"
            command += ["--dir", mount["mountPath"], option, str(self._volumes[mount["name"]]), mount["mountPath"]]
        for folder in IMAGE_FOLDERS:
            command += ["--dir", str(Path(folder).parent), "--ro-bind-try", folder, folder]
        command += ["--remount-ro", "/", "--chdir", container.get("workingDir", WORKDIR), "--clearenv"]
        for name, value in variables.items():
            command += ["--setenv", name, value]
        command += [
            "setpriv",
            f"--reuid={security['runAsUser']}",
            f"--regid={security['runAsGroup']}",
            "--clear-groups",
        ]
        words = [*container.get("command", ENTRYPOINT), *container.get("args", ())]
        return command + [_expanded(word, variables) for word in words]

    def _variables(self, container: Any) -> dict[str, str]:
        found = dict(IMAGE_VARIABLES)
        if container["image"].endswith(f":{previous_version()}"):
            found["PYTHONPATH"] = str(build_of(previous_release()))
        for service in read(self._api, f"{DEFAULT}/services")["items"] if self._spec["enableServiceLinks"] else ():
            prefix = service["metadata"]["name"].upper().replace("-", "_")
            spec = service["spec"]
            if spec["clusterIP"] != "None":
                found[f"{prefix}_SERVICE_HOST"] = spec["clusterIP"]
                found[f"{prefix}_PORT"] = f"tcp://{spec['clusterIP']}:{spec['ports'][0]['port']}"
        for one in container.get("env", ()):
            match one.get("valueFrom"):
                case None:
                    found[one["name"]] = _expanded(one.get("value", ""), found)
                case {"fieldRef": {"fieldPath": path}}:
                    field, *label = re.findall(r"[^\[\]']+", path.removeprefix("metadata."))
                    found[one["name"]] = self._metadata[field].get(label[0], "") if label else self._metadata[field]
                case {"configMapKeyRef": {"name": name, "key": key, "optional": True}}:
                    status, config = self._api("GET", f"{DEFAULT}/configmaps/{name}")
                    found |= {one["name"]: config["data"][key]} if status == 200 else {}
                case other:
                    raise NotImplementedError(other)
        return found

    def _volume(self, volume: Any) -> Path:
        if claim := volume.get("persistentVolumeClaim"):
            bound = read(self._api, f"{DEFAULT}/persistentvolumeclaims/{claim['claimName']}")
            return self._folder / "volumes" / bound["spec"]["volumeName"]
        folder = self._folder / "volumes" / f"{self._metadata['uid']}-{volume['name']}"
        folder.mkdir()
        folder.chmod(0o777)
        for source in volume["projected"]["sources"] if "projected" in volume else [volume]:
            for name, content in self._files(source).items():
                (folder / name).write_bytes(content)
                (folder / name).chmod(source.get("secret", {}).get("defaultMode", 0o644))
                os.chown(folder / name, 0, self._spec["securityContext"]["fsGroup"])
        return folder

    def _files(self, source: Any) -> dict[str, bytes]:
        match source:
            case {"emptyDir": _}:
                return {}
            case {"secret": {"secretName": name}}:
                while not self.is_deleted:  # a pod waits for its Secret
                    status, secret = self._api("GET", f"{DEFAULT}/secrets/{name}")
                    if status == 200:
                        return {file: base64.b64decode(text) for file, text in secret["data"].items()}
                    time.sleep(1)
                return {}
            case {"configMap": {"name": name}}:
                files = read(self._api, f"{DEFAULT}/configmaps/{name}")["data"]
                return {file: text.encode() for file, text in files.items()}
            case {"serviceAccountToken": {"path": file}}:
                path = f"{DEFAULT}/serviceaccounts/{self._spec['serviceAccountName']}/token"
                return {file: self._api("POST", path, {"spec": {}})[1]["status"]["token"].encode()}
        raise NotImplementedError(source)

    def _report(self, phase: str, container: Any, state: Any, is_ready: bool = False) -> None:
        is_main = container in self._spec["containers"]
        is_ready = is_ready and is_main
        conditions = {"PodScheduled": True, "Initialized": is_main, "ContainersReady": is_ready, "Ready": is_ready}
        own = {"name": container["name"], "image": container["image"], "imageID": "", "restartCount": self._restarts}
        status = {
            "phase": phase if is_main else "Pending",
            "podIP": self._address,
            "podIPs": [{"ip": self._address}],
            "conditions": [
                {"type": kind, "status": str(holds), "lastTransitionTime": now()} for kind, holds in conditions.items()
            ],
            "containerStatuses" if is_main else "initContainerStatuses": [own | {"ready": is_ready, "state": state}],
        }
        code, response = self._api("PATCH", f"{self._path}/status", {"status": status})
        assert code in (200, 404), response


def _expanded(text: str, variables: dict[str, str]) -> str:
    """Replace $(NAME) and $$ as Kubernetes does."""
    return re.sub(r"\$\$|\$\((\w+)\)", lambda found: variables.get(found[1], found[0]) if found[1] else "$", text)
