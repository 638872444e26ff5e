"""Kubernetes' API server, scheduler and controller manager, with three kvstore members as their store."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from cryptography import x509

from kvstore.rpc.tls import client_context
from tests.compat.suites.kubernetes import Api
from tests.support.certificates import NAMES, Certificates
from tests.support.cluster import Cluster
from tests.support.waiting import wait_for
from tools.live.chart.network import API_PORT

SERVICES = "10.96.0.0/24"


@contextmanager
def control_plane(folder: Path, certificates: Certificates) -> Iterator[Api]:
    """Start the control plane, and point KUBECONFIG to it."""
    admin = certificates.authority.sign("admin", organization="system:masters")
    server = certificates.authority.sign("api", names=[*NAMES, x509.DNSName("kubernetes.default.svc")])
    cluster = {"server": f"https://127.0.0.1:{API_PORT}", "certificate-authority": str(certificates.ca)}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "admin", "user": {"client-certificate": str(admin.cert), "client-key": str(admin.key)}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    kubeconfig = folder / "kubeconfig"
    kubeconfig.touch(0o600)
    kubeconfig.write_text(json.dumps(config))
    os.environ["KUBECONFIG"] = str(kubeconfig)
    tls = client_context(certificates.ca)
    tls.load_cert_chain(admin.cert, admin.key)
    api = Api(API_PORT, tls)
    with ExitStack() as stack:

        def start(program: str, *flags: str) -> None:
            log = stack.enter_context((folder / f"{program}.log").open("wb"))
            stack.callback(subprocess.Popen([program, *flags], stdout=log, stderr=log).kill)

        store = stack.enter_context(Cluster(3, folder / "store"))
        start(
            "kube-apiserver",
            f"--etcd-servers={','.join(store.endpoints)}",
            f"--secure-port={API_PORT}",
            "--bind-address=127.0.0.1",
            "--advertise-address=10.96.0.1",
            "--endpoint-reconciler-type=none",
            f"--service-cluster-ip-range={SERVICES}",
            f"--tls-cert-file={server.cert}",
            f"--tls-private-key-file={server.key}",
            f"--client-ca-file={certificates.ca}",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={server.cert}",
            f"--service-account-signing-key-file={server.key}",
            "--kubelet-preferred-address-types=InternalIP",
            "--disable-admission-plugins=TaintNodesByCondition",
        )
        wait_for(lambda: api("GET", "/readyz")[0] == 200, "the API server is ready", timeout=180)
        common = [f"--kubeconfig={kubeconfig}", "--leader-elect=false", "--secure-port=0"]
        start("kube-scheduler", *common)
        # Disable the node lifecycle controller, which would taint the nodes because they send no heartbeats.
        controllers = "--controllers=*,-node-lifecycle-controller"
        start("kube-controller-manager", *common, controllers, f"--root-ca-file={certificates.ca}")
        account = "/api/v1/namespaces/default/serviceaccounts/default"
        wait_for(lambda: api("GET", account)[0] == 200, "the controllers run", timeout=180)
        yield api
