"""Creates the Secret with the cluster key, unless it exists. Arguments: RELEASE NAMESPACE MEMBER..."""

import base64
import json
import socket
import ssl
import sys
from http import HTTPStatus
from http.client import HTTPSConnection
from pathlib import Path

from kvstore.member.cluster_key import new_cluster_key

ACCOUNT = Path("/etc/kvstore-account")
TIMEOUT_SECONDS = 10


def create(secret, namespace, query=""):
    """Return False if the Secret exists."""
    tls = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
    connection = HTTPSConnection("kubernetes.default.svc", timeout=TIMEOUT_SECONDS, context=tls)
    headers = {"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}", "Content-Type": "application/json"}
    connection.request("POST", f"/api/v1/namespaces/{namespace}/secrets{query}", json.dumps(secret), headers)
    response = connection.getresponse()
    if response.status not in (HTTPStatus.CREATED, HTTPStatus.CONFLICT):
        sys.exit(f"The Secret cannot be created: {response.status} {response.read().decode()}")
    return response.status == HTTPStatus.CREATED


def is_running(member):
    try:
        socket.create_connection((member, 2379), TIMEOUT_SECONDS).close()
    except OSError:
        return False
    return True


def main(release, namespace, *members):
    name = f"{release}-key"
    labels = {"app.kubernetes.io/name": "kvstore", "app.kubernetes.io/instance": release}
    secret = {"metadata": {"name": name, "labels": labels}}
    # A dry run tells whether the Secret exists, so this job needs no permission to read it.
    if create(secret, namespace, "?dryRun=All"):
        # No pod starts without the Secret. So one that runs has another key or none, and a new key would split them.
        if running := next(filter(is_running, members), None):
            sys.exit(
                f"The Secret {name} is missing, but {running} is running, so no key is created. If the members run "
                "without TLS, set the value insecure=true. Otherwise see docs/operations/kubernetes.md#the-cluster-key"
            )
        if create(secret | {"data": {"key": base64.b64encode(new_cluster_key()).decode()}}, namespace):
            print(f"Created the Secret {name}.")
            return
    print(f"The Secret {name} exists, and stays as it is.")


if __name__ == "__main__":
    main(*sys.argv[1:])
