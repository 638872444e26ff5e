"""The web UI behind a proxy that adds a token to each request. The browser itself plays the proxy."""

from pathlib import Path

import pytest

from kvstore.client import SyncClient
from tests.support.browser import PROGRAM, Browser
from tests.support.certificates import Certificates
from tests.support.cluster import Cluster
from tests.support.issuer import LocalIssuer

pytestmark = [pytest.mark.slow, pytest.mark.skipif(PROGRAM is None, reason="Chromium is not installed")]


def test_token_of_a_proxy_replaces_the_login(chromium: Browser, certificates: Certificates, tmp_path: Path) -> None:
    issuer = LocalIssuer(tmp_path, certificates)
    flags = [f"--oidc-issuer-url={issuer.url}", "--oidc-audience=kvstore", f"--oidc-ca-file={issuer.ca_file}"]
    flags += [f"--oidc-discovery-token-file={issuer.token_file}", "--oidc-header=X-Token"]
    try:
        with Cluster(1, tmp_path, flags=flags) as cluster, SyncClient(cluster.endpoints) as client:
            client.put("color", "green")
            for user in ("root", "oidc:ann"):
                client.auth.user_add(user, None)
                client.auth.user_grant_role(user, "root")
            client.auth.enable()
            for name, text in [("ann", "color"), ("bob", "there is no user 'oidc:bob'")]:
                chromium.open("about:blank")
                chromium.ask("Network.setExtraHTTPHeaders", headers={"X-Token": issuer.token(sub=name)})
                chromium.open(f"{cluster.endpoints[0]}/ui/#/keys")
                chromium.wait_text(text)
    finally:
        issuer.stop()
