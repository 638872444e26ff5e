"""Installs, upgrades, scales and restores the Helm chart on a real Kubernetes control plane while a client writes.

Run it with `python -m tools.live.chart`. It needs root, and leaves its logs in build/chart.

Everything runs in new network, mount and PID namespaces. When their first process exits, for whatever reason, the
kernel kills the others and removes the interfaces and mounts.

There are three scenarios, and the argument `plain` runs only that one. They use the blocks of
docs/operations/kubernetes.md.

- `default` installs the chart, tries it as a stranger, loses its key, upgrades it while a pod is down, scales it from 3
  to 5 to 3 to 5, rolls it back, takes a backup, restores it, uninstalls it and installs it again.
- `plain` upgrades a release of the previous chart, which has no TLS, installs over its volumes, and secures it.
- `manifests` applies `deploy/kubernetes.yaml`, and runs its job again.

A client writes throughout, and after each step every acknowledged write must be there, except those newer than a
restored backup. The run needs root and micromamba, changes nothing outside its own namespaces, `build/` and the
checkout's bytecode, and is not part of CI.

The namespace enforces the `restricted` Pod Security Standard and, with Helm, has a ResourceQuota. The test adds
`jobResources` to the default values, as the quota requires. The first step submits every object and pod in a dry run,
with these values and with those of that page's cluster policies. `ARGS=--admission-only` stops after that step.

These parts are real, and these are not:

- Helm 4, kubectl, and the API server, scheduler and controller manager of Kubernetes 1.34: real, from conda-forge;
  three kvstore members are the API server's store
- members, hooks and jobs: real processes with their rendered commands, variables and probes, as user 10001 with a
  read-only root, each pod in its own network namespace
- kubelet, container runtime, `kubectl exec` and image: a stand-in, which runs the checkout in place of the image
- DNS, kube-proxy and the volume provisioner: stand-ins; the storage class is `WaitForFirstConsumer`, and a volume is
  a tmpfs on one of five nodes
- OpenShift, cert-manager, the Prometheus Operator, the network policy and resource limits: not tested
"""

import argparse
import compileall
import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path

from tests.support.builds import build_of
from tests.support.certificates import Certificates
from tests.support.outside_programs import installed
from tests.support.releases import previous_release
from tools.live.chart.admission import check_admission, restrict_namespace
from tools.live.chart.control_plane import control_plane
from tools.live.chart.network import GATEWAY, Network
from tools.live.chart.nodes import Nodes
from tools.live.chart.pod import ROOT
from tools.live.chart.steps import SCENARIOS, Release, shell

LIMIT_SECONDS = 2700


def isolate(folder: Path) -> None:
    """Give this mount namespace its own network namespaces and name server."""
    subprocess.run(["mount", "-t", "tmpfs", "run", "/run"], check=True)
    resolver = Path("/etc/resolv.conf").resolve()
    if resolver.is_relative_to("/run"):  # as with systemd-resolved
        resolver.parent.mkdir(parents=True, exist_ok=True)
        resolver.touch()
    (folder / "resolv.conf").write_text(f"nameserver {GATEWAY}\n")
    subprocess.run(["mount", "--bind", folder / "resolv.conf", resolver], check=True)
    shutil.copytree(ROOT / "deploy", folder / "kvstore/deploy")  # where the manual's commands expect it
    shell(f"mkdir ~/previous && git archive {previous_release()} deploy/chart | tar -x -C ~/previous")


def run(folder: Path, scenarios: list[str], *, admission_only: bool) -> None:
    isolate(folder)
    os.environ.update(KVCTL_DIAL_TIMEOUT="30s", KVCTL_COMMAND_TIMEOUT="30s")  # for TLS on a busy machine
    network = Network()
    certificates = Certificates(folder)
    with control_plane(folder, certificates) as api:
        version = json.loads(shell("kubectl version -o json"))["serverVersion"]["gitVersion"]
        print(f"Kubernetes {version} on three kvstore members, Helm {shell('helm version --short').strip()}")
        restrict_namespace(api)
        print(f"ok        ResourceQuota and restricted profile: {check_admission(api)}", flush=True)
        if admission_only:
            return

        nodes = Nodes(api, network, folder, certificates.server)
        for name in scenarios:
            release = Release(api, nodes, network)
            for step in SCENARIOS[name]:
                began = time.monotonic()
                result = step(release)
                writes = release.writer.check()
                print(f"ok {time.monotonic() - began:3.0f} s  {name}: {step.__doc__}: {result}; {writes}", flush=True)
            release.delete()


def fail(error: BaseException | None) -> None:
    """Print the error and exit, from any thread. The kernel then kills all other processes of the PID namespace."""
    traceback.print_exception(error)
    print(f"FAILED; the logs are in {Path.home()}", flush=True)
    os._exit(1)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("scenarios", nargs="*", help=f"some of {', '.join(SCENARIOS)}; by default all")
    parser.add_argument("--admission-only", action="store_true", help="only check that the API server admits the chart")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()

    folder = ROOT / "build/chart"
    if not options.isolated or os.getpid() != 1:
        if os.geteuid():
            sys.exit("This needs root, to create namespaces.")
        for code in (ROOT / "kvstore", ROOT / "raft", build_of(previous_release())):  # the pods cannot write bytecode
            compileall.compile_dir(code, quiet=1)
        path = f"{installed('kubernetes')}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
        unshare = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]
        command = [*unshare, sys.executable, "-m", "tools.live.chart", "--isolated", *sys.argv[1:]]
        os.execvpe("unshare", command, {"PATH": path, "HOME": str(folder)})
    threading.excepthook = lambda failure: fail(failure.exc_value)
    signal.signal(signal.SIGALRM, lambda *_: fail(TimeoutError(f"the run took more than {LIMIT_SECONDS} s")))
    signal.alarm(LIMIT_SECONDS)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    try:
        run(folder, options.scenarios or list(SCENARIOS), admission_only=options.admission_only)
    except (Exception, KeyboardInterrupt) as error:
        fail(error)
    print("All steps passed.", flush=True)
    os._exit(0)


if __name__ == "__main__":
    main()
