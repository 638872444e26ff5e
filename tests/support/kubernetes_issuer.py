"""Kubernetes' API server on loopback, as the issuer of service-account tokens."""

import subprocess
from pathlib import Path
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from kvstore.rpc.tls import client_context
from tests.compat.suites.kubernetes import Api
from tests.support.certificates import Certificates
from tests.support.issuer import AUDIENCE
from tests.support.ports import free_ports
from tests.support.waiting import wait_for

ACCOUNTS = "/api/v1/namespaces/shop/serviceaccounts"


class KubernetesIssuer:
    def __init__(self, folder: Path, certificates: Certificates, store: str) -> None:
        self._folder = folder
        self._certificates = certificates
        self._store = store
        self._port = free_ports(1)[0]
        self._process: subprocess.Popen[bytes] | None = None
        self.url = f"https://127.0.0.1:{self._port}"
        self.ca_file = certificates.ca
        self.token_file = folder / "discovery-token"
        admin = certificates.authority.sign("admin", organization="system:masters")
        tls = client_context(self.ca_file)
        tls.load_cert_chain(admin.cert, admin.key)
        self._api = Api(self._port, tls)

    def rotate(self) -> None:
        """Start or restart the API server with a new signing key, and without the old one."""
        self.stop()
        self._key = rsa.generate_private_key(65537, 2048)
        key_file = self._folder / "signing.key"
        server = self._certificates.server
        key_file.write_bytes(self._key.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()))
        command = [
            "kube-apiserver",
            f"--etcd-servers={self._store}",
            f"--secure-port={self._port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=127.96.0.0/24",
            "--authorization-mode=RBAC",
            f"--tls-cert-file={server.cert}",
            f"--tls-private-key-file={server.key}",
            f"--client-ca-file={self.ca_file}",
            f"--service-account-issuer={self.url}",
            f"--service-account-jwks-uri={self.url}/openid/v1/jwks",
            f"--service-account-key-file={key_file}",
            f"--service-account-signing-key-file={key_file}",
        ]
        with (self._folder / "apiserver.log").open("ab") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log)
        wait_for(lambda: self._api("GET", "/readyz")[0] == 200, f"the API server; see {log.name}", timeout=180)
        self._api("POST", "/api/v1/namespaces", {"metadata": {"name": "shop"}})
        self._api("POST", ACCOUNTS, {"metadata": {"name": "worker"}})
        self.token_file.write_text(self.token(self.url))

    def token(self, audience: str = AUDIENCE, **changes: Any) -> str:
        """Request a token. Kubernetes issues none for less than ten minutes, so changed claims are signed here."""
        status, response = self._api("POST", f"{ACCOUNTS}/worker/token", {"spec": {"audiences": [audience]}})
        assert status == 201, response
        token: str = response["status"]["token"]
        if not changes:
            return token
        claims = jwt.decode(token, options={"verify_signature": False}) | changes
        return jwt.encode(claims, jwt.Key.load(self._key, "RS256"), headers=jwt.get_unverified_header(token))

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
