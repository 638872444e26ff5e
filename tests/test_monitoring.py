"""deploy/chart/monitoring: alerts and dashboard query existing metrics, and each alert fires when it should.

Samples from real members are given to promtool as one healthy hour. No alert may fire in that hour, and each alert
must fire once its samples are replaced by bad values.
"""

import json
import re
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import grpc
import pytest
import yaml

from kvstore.pb import quota_pb2, quota_pb2_grpc, rpc_pb2_grpc, tasks_pb2, tasks_pb2_grpc
from kvstore.pb import rpc_pb2 as pb
from tests.docs.test_pages import headings
from tests.support.certificates import Certificates
from tests.support.cluster import Cluster, Member
from tests.support.waiting import wait_for

ROOT = Path(__file__).parent.parent
FOLDER = ROOT / "deploy/chart/monitoring"
MINUTES = 70  # some alerts wait for an hour

# The bad values for each alert: a pattern for the series' names, and their values in promtool's notation.
WRONG = {
    "KvstoreNoQuorum": {"has_leader": "0"},
    "KvstoreNoSpace": {"alarms.*NOSPACE": "1"},
    "KvstoreCorrupt": {"alarms.*CORRUPT": "1"},
    "KvstoreNotScraped": {},  # there are no series at all
    "KvstoreMemberDown": {"^up.*m2": "0"},
    "KvstoreMembersDisconnected": {"active_peers.*m1": "_"},
    "KvstoreMemberLags": {"applied_total.*m1": "5000"},
    "KvstoreQuotaNear": {"db_total_size_in_bytes": "1900000000"},
    "KvstoreDiskFills": {"disk_free": "1000"},
    "KvstoreHistoryFillsDisk": {"full_seconds": "864000"},
    "KvstoreDiskSlow": {r'fsync.*le="(8.192|\+Inf)"': "0+9"},
    "KvstoreLeaderChanges": {"leader_changes": "0+1"},
    "KvstoreWritesFail": {"proposals_failed": "0+60"},
    "KvstoreBackupFailed": {"tasks.*dead": "1"},
    "KvstoreSubscriptionGap": {"subscription_gaps": "0+1"},
    "KvstoreSubscriptionHoldsHistory": {"history_unread_bytes": "1500000000"},
    "KvstorePrefixQuotaNear": {"prefix_quota_used.*keys": "9"},
    "KvstoreClientRateLimited": {"rate_limited": "0+600"},
    "KvstoreLogShippingLags": {"shipping_lag.*m1": "600"},
    "KvstoreClockSkew": {"clock_skew.*m1": "-5"},
    "KvstoreTimeAhead": {"time_ahead": "86400"},
    "KvstoreFilesRunOut": {"open_fds": "1000000"},
    "KvstoreCertificateExpires": {"valid_until.*crt": "1000000"},
}


def alerts() -> list[dict[str, Any]]:
    groups = yaml.safe_load((FOLDER / "alerts.yaml").read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


def dashboard_queries() -> list[str]:
    """The dashboard's queries, as Grafana sends them."""
    panels = json.loads((FOLDER / "dashboard.json").read_text())["panels"]
    asked = [target["expr"] for panel in panels for target in panel["targets"]]
    return [expr.replace("$__rate_interval", "5m").replace("$job", "kvstore") for expr in asked]


def words(expression: str) -> set[str]:
    """Names of metrics and labels: what stands outside of quotes and is no function or keyword."""
    bare = re.sub(
        r'"[^"]*"|\b(by|on|without|group_right|group_left|or|unless|bool)\b|\b\w+(?= ?\(| by )|\b\d\w*', " ", expression
    )
    return set(re.findall(r"[A-Za-z_]\w*", bare))


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory, certificates: Certificates) -> list[str]:
    """The lines of two members' /metrics with Prometheus' labels, while a task waits and both alarms are active."""
    task = tasks_pb2.Task(id="a", name="backup", queue="kvstore/backup")
    group = tasks_pb2.Subscription(name="mail", pattern="orders")
    with Cluster(2, tmp_path_factory.mktemp("members"), tls=certificates) as cluster:
        channel = cluster.members[0].channel
        maintenance = rpc_pb2_grpc.MaintenanceStub(channel)
        set_quota = quota_pb2_grpc.QuotasStub(channel).Set
        requests: list[tuple[Any, Any]] = [
            (set_quota, quota_pb2.SetQuotaRequest(prefix=quota_pb2.PrefixQuota(prefix=b"k", max_keys=10))),
            (set_quota, quota_pb2.SetQuotaRequest(user=quota_pb2.UserQuota(user="*", max_requests_per_second=1000))),
            (cluster.kv().Put, pb.PutRequest(key=b"k")),
            (tasks_pb2_grpc.TasksStub(channel).Submit, tasks_pb2.TaskSubmitRequest(tasks=[task])),
            (
                tasks_pb2_grpc.TasksStub(channel).SetSubscription,
                tasks_pb2.TaskSetSubscriptionRequest(subscription=group),
            ),
            (maintenance.Alarm, pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.AlarmType.CORRUPT)),
            (maintenance.Alarm, pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.AlarmType.NOSPACE)),
        ]
        for call, request in requests:
            wait_for(partial(succeeds, call, request), "a response")
        return [line for member in cluster.members for line in scraped(member)]


def succeeds(call: Any, request: Any) -> bool:
    """Return False if an election, which can happen on a busy machine, interrupted the call."""
    try:
        call(request, timeout=10)
    except grpc.RpcError as error:
        if error.code() is grpc.StatusCode.UNAVAILABLE:
            return False
        raise
    return True


def scraped(member: Member) -> list[str]:
    assert member.tls is not None
    context = ssl.create_default_context(cafile=member.tls.ca)
    context.load_cert_chain(member.tls.client.cert, member.tls.client.key)
    with urlopen(f"{member.client_url}/metrics", context=context) as answer:
        text = answer.read().decode()
    own = f'instance="{member.name}",job="kvstore"'
    return [
        f"up{{{own}}} 1",
        *re.sub(r"^(\w+)(?:{(.*)})? ", rf"\1{{{own},\2}} ", text, flags=re.MULTILINE).splitlines(),
    ]


@pytest.fixture
def promtool(tmp_path: Path) -> Any:
    if not shutil.which("promtool"):
        pytest.skip("promtool is not installed; it is in Debian's package prometheus")

    def run(document: dict[str, Any], *command: str) -> None:
        (tmp_path / "file.yaml").write_text(json.dumps(document))
        done = subprocess.run(
            ["promtool", *command, tmp_path / "file.yaml"], capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]

    return run


def test_members_expose_the_queried_metrics(page: list[str]) -> None:
    samples = [line for line in page if not line.startswith("#")]
    known = {"up", "job", "instance", "namespace", *re.findall(r"(\w+)(?=[{=])", "\n".join(samples))}
    asked = {expression: words(expression) for expression in [rule["expr"] for rule in alerts()] + dashboard_queries()}
    assert {expression: names - known for expression, names in asked.items() if names - known} == {}


def test_each_alert_says_what_to_do() -> None:
    for rule in alerts():
        assert rule["labels"]["severity"] in {"critical", "warning"}
        notes = rule["annotations"]
        assert notes["summary"]
        assert notes["action"]
        path, _, heading = notes["runbook"].partition("#")
        assert heading in headings(ROOT / path), rule["alert"]


def test_alerts_fire_when_they_should(page: list[str], promtool: Any) -> None:
    """Each alert has a cluster of its own in which something is wrong, and fires for this one only."""
    names = [rule["alert"] for rule in alerts()]
    assert set(names) == set(WRONG)
    samples = dict(line.rsplit(" ", 1) for line in page if not line.startswith("#"))
    used = set().union(*[words(rule["expr"]) for rule in alerts()])

    def series(alert: str) -> Iterator[dict[str, str]]:
        for name, healthy in samples.items():
            if name.partition("{")[0] in used:
                wrong = [value for pattern, value in WRONG.get(alert, {}).items() if re.search(pattern, name)]
                value = wrong[0] if wrong else "_" if "alarms" in name else healthy
                yield {"series": name.replace('"kvstore"', f'"kvstore {alert}"'), "values": f"{value}x{MINUTES}"}

    def group(clusters: list[str], *firing: str) -> dict[str, Any]:
        check = {
            "expr": 'count by (alertname, job) (ALERTS{alertstate="firing"}) > bool 0',
            "eval_time": f"{MINUTES}m",
            "exp_samples": [{"labels": f"{{{labels}}}", "value": 1} for labels in firing],
        }
        found = [one for cluster in clusters for one in series(cluster)]
        return {"interval": "1m", "input_series": found, "promql_expr_test": [check]}

    expected = [f'alertname="{name}",job="kvstore {name}"' for name in names if name != "KvstoreNotScraped"]
    expected.append('alertname="KvstoreNoQuorum",job="kvstore KvstoreMemberDown"')  # it is one of two
    tests = [group(["healthy", *names], *expected), group([], 'alertname="KvstoreNotScraped"')]
    promtool({"rule_files": [str(FOLDER / "alerts.yaml")], "tests": tests}, "test", "rules")


def test_prometheus_understands_the_dashboard(promtool: Any) -> None:
    rules = [{"record": f"panel:{number}", "expr": expression} for number, expression in enumerate(dashboard_queries())]
    promtool({"groups": [{"name": "dashboard", "rules": rules}]}, "check", "rules")
