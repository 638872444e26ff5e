"""Stands in for the nodes: it registers them, provisions their volumes, starts their pods and serves the pods' logs."""

import ssl
import subprocess
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from tests.compat.suites.kubernetes import Api
from tests.support.certificates import Pair
from tools.live.chart.network import Network, background
from tools.live.chart.pod import DEFAULT, Pod, read

NODES = 5
KUBELET_PORT = 10250
HOSTNAME = "kubernetes.io/hostname"
STORAGE_CLASS = {
    "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": "kvstore.example/local",
    "volumeBindingMode": "WaitForFirstConsumer",
}


class Nodes:
    def __init__(self, api: Api, network: Network, folder: Path, certificate: Pair) -> None:
        self._api = api
        self._network = network
        self._folder = folder
        self._pods: dict[str, Pod] = {}  # by UID
        self.newest: dict[str, Pod] = {}  # by name
        (folder / "volumes").mkdir()
        (folder / "logs").mkdir()
        self._create("/apis/storage.k8s.io/v1/storageclasses", STORAGE_CLASS)
        for name in (f"node-{number}" for number in range(NODES)):
            status = {
                "capacity": {"cpu": "4", "memory": "8Gi", "pods": "110"},
                "conditions": [{"type": "Ready", "status": "True"}],
                "addresses": [{"type": "InternalIP", "address": "127.0.0.1"}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": KUBELET_PORT}},
            }
            self._create("/api/v1/nodes", {"metadata": {"name": name, "labels": {HOSTNAME: name}}, "status": status})
        self._serve_logs(certificate)
        background(self._follow)

    def _create(self, path: str, body: Any) -> None:
        status, response = self._api("POST", path, body)
        assert status == 201, response

    def _follow(self) -> None:
        while True:
            for claim in read(self._api, f"{DEFAULT}/persistentvolumeclaims")["items"]:
                self._provision(claim)
            for pod in read(self._api, f"{DEFAULT}/pods?fieldSelector=spec.nodeName!=")["items"]:
                metadata = pod["metadata"]
                if metadata["uid"] not in self._pods:
                    new = self._pods[metadata["uid"]] = Pod(self._api, self._network, self._folder, pod)
                    self.newest[metadata["name"]] = new
                    background(new.run)
                self._pods[metadata["uid"]].is_deleted = "deletionTimestamp" in metadata
            slices = read(self._api, "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices")
            self._network.update(read(self._api, f"{DEFAULT}/services")["items"], slices["items"])
            time.sleep(0.5)

    def _provision(self, claim: Any) -> None:
        """Create a volume of the requested size, once the scheduler has chosen a node for the claim's first pod."""
        metadata = claim["metadata"]
        spec = claim["spec"]
        node = metadata.get("annotations", {}).get("volume.kubernetes.io/selected-node")
        folder = self._folder / "volumes" / f"pvc-{metadata['uid']}"
        if node is None or folder.exists():
            return
        size = spec["resources"]["requests"]["storage"]
        folder.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size.removesuffix('i')}", "volume", folder], check=True)
        on_node = {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node]}]}
        volume = {
            "capacity": {"storage": size},
            "accessModes": spec["accessModes"],
            "storageClassName": spec["storageClassName"],
            "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
            "local": {"path": str(folder)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
        }
        self._create("/api/v1/persistentvolumes", {"metadata": {"name": folder.name}, "spec": volume})

    def _serve_logs(self, certificate: Pair) -> None:
        pods = self.newest

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:  # /containerLogs/NAMESPACE/POD/CONTAINER
                self.send_response_only(200)
                self.end_headers()
                self.wfile.write(pods[self.path.split("/")[3]].log.read_bytes())

        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(certificate.cert, certificate.key)
        server = ThreadingHTTPServer(("127.0.0.1", KUBELET_PORT), Handler)
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        background(server.serve_forever)
