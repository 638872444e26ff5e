"""What a member shows, and what it spends, on HTTP requests that need no login."""

import json
import os
import resource
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from kvstore.client import SyncClient
from kvstore.pb.tasks_pb2 import Task
from tests.kvstore.kvctl.processes import run
from tests.support.cluster import Cluster
from tests.support.ports import free_ports


def request(port: int, path: str, body: bytes | None = None, **headers: str) -> tuple[int, str]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET" if body is None else "POST", path, body, headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_metrics_keep_names_from_clients_without_a_login_and_from_web_sites(tmp_path: Path) -> None:
    [metrics_port] = free_ports(1)
    flags = [f"--listen-metrics-urls=http://127.0.0.1:{metrics_port}", "--host-whitelist=db.example"]
    labels = ['queue="payroll"', 'subscription="payroll"', 'prefix="payroll/"', 'user="payroll"']
    with Cluster(1, tmp_path, flags=flags) as cluster, SyncClient(cluster.members[0].client_url, timeout=60) as client:
        client_port = cluster.members[0].client_port

        def shown(port: int) -> list[str]:
            status, text = request(port, "/metrics")
            assert (status, "\netcd_server_has_leader 1" in text) == (200, True)
            return [label for label in labels if label in text] or ["another"] * ("payroll" in text)

        for user in ("root", "payroll"):
            client.auth.user_add(user, "pw")
        client.auth.user_grant_role("root", "root")
        client.tasks.submit([Task(queue="payroll")])
        for command in (
            "quota set --prefix=payroll/ --max-keys=5",
            "quota set --for-user=payroll --max-rate=5",
            "subscription set payroll --topic=pay",
        ):
            run("kvctl", f"--endpoints=127.0.0.1:{client_port}", *command.split()).ok()
        assert shown(client_port) == labels
        client.auth.enable()
        assert (shown(client_port), shown(metrics_port)) == ([], labels)

        for port in (client_port, metrics_port):
            assert request(port, "/metrics", Host="news.example")[0] == 421
            assert request(port, "/metrics", Host="db.example")[0] == 200


@pytest.mark.parametrize("operation", [{}, {"request_put": {"key": "YQ=="}}, ""])
def test_json_transaction_far_beyond_its_limits_is_refused_before_it_is_parsed(tmp_path: Path, operation) -> None:
    """The kernel ends the member if ten such requests take 5 s of CPU time, or 100 MB more memory."""
    text = json.dumps(operation, separators=(",", ":")).encode()
    body = b'{"success":[%b]}' % b",".join([text] * (3_000_000 // (len(text) + 1)))
    with Cluster(1, tmp_path) as cluster:
        [member] = cluster.members
        assert request(member.client_port, "/v3/kv/txn", b"{}" + b" " * len(body))[0] == 200  # starts a thread
        fields = Path(f"/proc/{member.pid}/stat").read_text().rpartition(")")[2].split()
        seconds = (int(fields[11]) + int(fields[12])) // os.sysconf("SC_CLK_TCK") + 5
        data_bytes = (
            int(Path(f"/proc/{member.pid}/statm").read_text().split()[5]) * resource.getpagesize() + 100_000_000
        )
        resource.prlimit(member.pid, resource.RLIMIT_CPU, (seconds, seconds))
        resource.prlimit(member.pid, resource.RLIMIT_DATA, (data_bytes, data_bytes))

        for path in ["/v3/kv/txn", "/v3/keys/txn"] * 5:
            status, error = request(member.client_port, path, body)
            assert status == 400
            assert json.loads(error)["message"].startswith("json: too many operations or values in the request; ")
