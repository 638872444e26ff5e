"""A small OpenID Connect issuer on loopback. Like Kubernetes, it has its own CA and demands a bearer token."""

import json
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

from tests.support.certificates import Certificates

SUBJECT = "system:serviceaccount:shop:worker"
AUDIENCE = "kvstore"


class Signer:
    """The keys and tokens of an issuer, without a server."""

    def __init__(self, url: str) -> None:
        self.url = url
        self._number = 0
        self.rotate()

    def rotate(self) -> None:
        """Sign with a new key, and withdraw the old one."""
        self._number += 1
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.key_id = f"key-{self._number}"

    def key_set(self) -> dict[str, Any]:
        return {"keys": [{**ECAlgorithm.to_jwk(self.key.public_key(), as_dict=True), "kid": self.key_id}]}

    def token(self, audience: str = AUDIENCE, **changes: Any) -> str:
        """Return a token that is valid for an hour. A claim that is changed to None is left out."""
        claims = {"iss": self.url, "aud": [audience], "sub": SUBJECT, "exp": int(time.time()) + 3600} | changes
        payload = json.dumps({name: value for name, value in claims.items() if value is not None})
        return jwt.PyJWS().encode(payload.encode(), jwt.Key.load(self.key, "ES256"), headers={"kid": self.key_id})


class LocalIssuer(Signer):
    def __init__(self, folder: Path, certificates: Certificates) -> None:
        issuer = self
        secret = folder / "discovery-token"
        secret.write_text("discovery-canary\n")
        self.fetches = 0  # of the key set
        self.discovery: dict[str, str] = {}  # replaces fields of the discovery document

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                issuer.fetches += self.path == "/keys"
                discovery = {"issuer": issuer.url, "jwks_uri": f"{issuer.url}/keys"} | issuer.discovery
                documents = {"/.well-known/openid-configuration": discovery, "/keys": issuer.key_set()}
                if self.headers["Authorization"] != "Bearer discovery-canary":
                    self.send_error(401)
                    return
                self.send_response(200 if self.path in documents else 302)
                self.send_header("Location", "/keys")
                self.end_headers()
                self.wfile.write(json.dumps(documents.get(self.path)).encode())

            def log_message(self, *_: Any) -> None:
                pass

        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(certificates.server.cert, certificates.server.key)
        self._server = HTTPServer(("127.0.0.1", 0), Handler)
        self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        super().__init__(f"https://127.0.0.1:{self._server.server_port}")
        self.ca_file = certificates.ca
        self.token_file = secret
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()

    def stop(self) -> None:
        self._server.shutdown()
        self._server.server_close()
