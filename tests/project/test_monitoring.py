"""Tests that the alerts and the dashboard query existing metrics, and that each alert fires when it should.

The files are in deploy/chart/monitoring. The samples of a real member are given to promtool as those of three voters
and two learners, which are scraped at different moments. Each scenario changes some values and lists all alerts that
fire, so every alert must stay quiet in all other scenarios. `python -m tools.live.alerts` (tools/live/alerts.py) runs
the rules in a real Prometheus.
"""

import json
import re
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import grpc
import pytest
import yaml

from kvstore.pb import quota_pb2, quota_pb2_grpc, rpc_pb2_grpc, tasks_pb2, tasks_pb2_grpc
from kvstore.pb import rpc_pb2 as pb
from kvstore.rpc.tls import client_context
from tests.project.docs.pages import headings
from tests.support.certificates import Certificates
from tests.support.cluster import Cluster, Member
from tests.support.waiting import wait_for

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "deploy/chart/monitoring"
MINUTE = 60
STEP = 20  # seconds between two values in promtool's notation
SCRAPED_AT = {"m1": 0, "m2": 20, "m3": 40, "l1": 40, "l2": 20}  # the second of each minute; l1 and l2 are learners
RATE = 100  # log entries a second
NO_JOB = 'job=""'  # selects KvstoreNotScraped

# Maps a regular expression for series, such as `name{instance="m1",...}`, to their value: a number, or a function of
# the time in seconds. None stands for an absent series, and a member whose `up` is 0 has no other series.
# "_" is a minute without a sample.
Values = dict[str, float | Callable[[int], float | str | None] | None]

HEALTHY: Values = {
    "^up|has_leader": 1,
    "is_learner.*l[12]": 1,
    "start_time": -86_400,
    "applied_total": lambda second: RATE * second,
    "alarms": None,
    # The following values would depend on the machine that runs the test.
    r'fsync.*le="(0.512|8.192|\+Inf)"': lambda second: second,
    "fsync": lambda second: 0.9 * second,
    "disk_size": 100e9,
    "disk_free": 30e9,
    "full_seconds|leader_changes|proposals_failed|clock_skew|time_ahead": 0,
}


@dataclass
class Scenario:
    firing: str  # the names of the alerts, without "Kvstore"
    values: Values
    minutes: int = 25


def during(first: float, last: float, value: float, otherwise: float) -> Callable[[int], float]:
    """Return a series that has `value` from minute `first` to minute `last`, and `otherwise` at all other times."""
    return lambda second: value if first * MINUTE <= second < last * MINUTE else otherwise


def down(*members: str) -> Values:
    names = "|".join(members)
    return {f'^up.*"({names})"': 0, f'active_peers.*Remote="({names})"': None}


def counting(*minutes: float, each: int = 1) -> Callable[[int], float]:
    """Return a counter series that rises by `each` at each of these minutes."""
    return lambda second: each * sum(minute * MINUTE <= second for minute in minutes)


def rolling_restart() -> Values:
    """Each member is down for a minute, and the leadership moves each time. A restart resets the counters."""
    stops = dict(zip(SCRAPED_AT, range(3, 13, 2), strict=True))
    values: Values = {}
    for member, stop in stops.items():
        before = counting(*stops.values())
        after = counting(*[one for one in stops.values() if one >= stop])
        values[f"^up.*{member}"] = during(stop, stop + 1, 0, 1)
        values[f"start_time.*{member}"] = during(0, stop + 1, -86_400, (stop + 1) * MINUTE)
        values[f"leader_changes.*{member}"] = lambda at, stop=stop, before=before, after=after: (
            before(at) if at < stop * MINUTE else after(at)
        )
    return values


SCENARIOS = {
    "healthy": Scenario("", {}, minutes=70),
    "idle": Scenario("", {"applied_total|fsync": 7}),
    "a burst of writes each minute": Scenario("", {"applied_total": lambda second: 9000 * ((second + 30) // MINUTE)}),
    "a follower is ten seconds behind": Scenario("", {"applied_total.*m1": lambda second: RATE * max(second - 10, 0)}),
    "a learner catches up": Scenario("", {"applied_total.*l1": lambda second: RATE * second * (second > 4 * MINUTE)}),
    "a rolling restart": Scenario("", rolling_restart()),
    "three elections": Scenario("", {"leader_changes": counting(3, 6, 9), "has_leader": during(3, 3.1, 0, 1)}),
    "writes time out during one failover": Scenario("", {"proposals_failed": counting(3, 4, 5, each=500)}),
    "a disk stalls for two minutes": Scenario("", {r'fsync.*le="(8.192|\+Inf)"': counting(3, 4, each=99), "fsync": 0}),
    "a clock is stepped": Scenario("", {"clock_skew.*m1": during(3, 8, 5, 0), "time_ahead": during(3, 8, 90, 0)}),
    "the backup store is away for four minutes": Scenario("", {"shipping_lag.*m1": during(3, 7, 200, 2)}),
    "a client has a burst": Scenario("", {"rate_limited": counting(3, 4, each=9000)}),
    "the store is compacted at its quota": Scenario("", {"db_total_size_in_bytes": during(3, 5, 1.9e9, 1.5e9)}),
    "a subscription lost messages long ago": Scenario("", {"subscription_gaps": 3}),
    "a member was removed": Scenario("", {'known_peers.*Remote="l2"': 0, "l2": None}),
    "a learner is no target": Scenario("MemberNotScraped", {'instance="l2"': None}),
    "scrapes are rare": Scenario("ScrapedRarely", {"^up": lambda at: "_" if at // MINUTE % 2 else 1}, minutes=70),
    "a voter is down": Scenario("MemberDown MembersDisconnected", down("m3")),
    "a voter and the learners are down": Scenario("MemberDown MembersDisconnected", down("m3", "l1", "l2")),
    "only Prometheus cannot reach a majority": Scenario("MemberDown", {"^up.*(m2|m3|l1)": 0}),
    "a lost voter was removed and not replaced": Scenario("TooFewVoters", {"voters_wanted": 3, "kvstore_voters": 2}),
    "a voter is replaced": Scenario("", {"voters_wanted": 3, "kvstore_voters": during(3, 8, 2, 3)}),
    "a link is broken": Scenario("MembersDisconnected", {'active_peers.*"m2".*Remote="m3"': None}),
    "a voter is cut off": Scenario(
        "MembersDisconnected MemberLags", {"active_peers.*m3": None, "(has_leader|applied_total).*m3": 0}
    ),
    # In these scenarios, the learners still report the last leader that they heard of.
    "two voters are down": Scenario(
        "NoQuorum MemberDown MembersDisconnected", {**down("m2", "m3"), "has_leader.*m1": 0, "applied_total": 7}
    ),
    "no voter reaches another": Scenario("NoQuorum", {"has_leader.*m[123]": 0, "applied_total": 7}),
    "all are down": Scenario("NoQuorum MemberDown", down(*SCRAPED_AT)),
    "a learner is stuck": Scenario("MemberLags", {"applied_total.*l1": 7}),
    "a follower is two minutes behind": Scenario(
        "MemberLags", {"applied_total.*m3": lambda second: RATE * max(second - 2 * MINUTE, 0)}
    ),
    "four elections": Scenario("LeaderChanges", {"leader_changes": counting(3, 6, 9, 12)}),
    "elections while a member keeps crashing": Scenario(
        "LeaderChanges", {"leader_changes": lambda second: second // MINUTE, "start_time.*m3": lambda second: second}
    ),
    "NOSPACE": Scenario("NoSpace", {"alarms.*NOSPACE": 1}),
    "CORRUPT": Scenario("Corrupt", {'alarms.*CORRUPT.*server_id="5"': 1}),
    "no majority has the same data": Scenario("DataDisputed", {'alarms.*CORRUPT.*server_id="0"': 1}),
    "the store is nearly full": Scenario("QuotaNear", {"db_total_size_in_bytes": 1.9e9}),
    "a disk is nearly full": Scenario("DiskFills", {"disk_free.*m1": 19e9}),
    "a disk has no room for a copy of the store": Scenario("DiskFills", {"store_disk_bytes.*m1": 31e9}),
    "history grows": Scenario("HistoryFillsDisk", {"full_seconds": 864_000}, minutes=70),
    "a disk is slow": Scenario("DiskSlow", {r'fsync.*le="(8.192|\+Inf)"': lambda second: second, "fsync": 0}),
    "a member is stalled": Scenario("MemberUnfit", {"member_unfit(?=.*m1).*stalled": 1}),
    "a member is slow for three minutes": Scenario("", {"member_unfit(?=.*m1).*slow": during(3, 6, 1, 0)}),
    "writes keep failing": Scenario("WritesFail", {"proposals_failed": lambda second: second}),
    "a backup job failed": Scenario("BackupFailed", {"tasks.*backup.*dead": 1}),
    "a message is dead-lettered": Scenario("DeadLetters", {"tasks.*mail.*dead": 1}),
    "a subscription loses messages": Scenario("SubscriptionGap", {"subscription_gaps": counting(3)}),
    "a subscription is far behind": Scenario("SubscriptionHoldsHistory", {"history_unread_bytes.*m1": 1.5e9}),
    "a prefix is nearly full": Scenario("PrefixQuotaNear", {"prefix_quota_used.*keys": 9}),
    "a queue has filled the store": Scenario("ProducersRefused", {"reserve_refusals": lambda second: second}),
    "a member stays overloaded": Scenario("Overloaded", {"overloaded.*m1": 1}),
    "a client keeps exceeding its rate": Scenario("ClientRateLimited", {"rate_limited": lambda second: 10 * second}),
    "the log is not shipped": Scenario("LogShippingLags", {"shipping_lag.*m1": lambda second: second}),
    "the heartbeat is refused": Scenario("LogShippingLags", {"heartbeat_refused.*m1": 1}),
    "a backup is corrupt": Scenario("BackupCorrupt", {"shipping_corrupt_files.*m1": 1}),
    "the audit stream is blocked": Scenario("AuditFailing", {"audit_failing.*m1": 1}),
    "audit events are dropped": Scenario("AuditEventsDropped", {"audit_events_dropped.*m1": lambda second: second}),
    "a clock is wrong": Scenario("ClockSkew", {"clock_skew.*m1": -5}),
    "the cluster time is wrong": Scenario("TimeAhead", {"time_ahead": 86_400}),
    "the cluster time is behind": Scenario("TimeBehind", {"time_ahead": -28_800}),
    "file descriptors run out": Scenario("FilesRunOut", {"open_fds": 900, "max_fds": 1000}),
    "a certificate expires": Scenario("CertificateExpires", {"valid_until.*crt": 1e6}),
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
    """Return the metric and label names in a PromQL expression: all unquoted words except functions and keywords."""
    bare = re.sub(
        r'"[^"]*"|\b(by|on|without|group_right|group_left|or|unless|bool|offset)\b|\b\w+(?= ?\(| by )|\b\d\w*',
        " ",
        expression,
    )
    return set(re.findall(r"[A-Za-z_]\w*", bare))


@cache
def rule_words() -> list[set[str]]:
    return [words(rule["expr"]) for rule in alerts()]


def metric(series: str) -> str:
    return series.partition("{")[0]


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
            (
                maintenance.Alarm,
                pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.AlarmType.CORRUPT, memberID=5),
            ),
            (maintenance.Alarm, pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, alarm=pb.AlarmType.NOSPACE)),
        ]
        for call, request in requests:
            wait_for(partial(succeeds, call, request), "a response")
        measured = "etcd_network_peer_round_trip_time_seconds_bucket"
        wait_for(
            lambda: any(measured in line for one in cluster.members for line in scraped(one)), "the first round trip"
        )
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
    context = client_context(member.tls.ca)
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


@pytest.mark.slow
def test_members_expose_the_queried_metrics(page: list[str]) -> None:
    samples = [line for line in page if not line.startswith("#")]
    known = {"up", "job", "instance", "namespace", *re.findall(r"(\w+)(?=[{=])", "\n".join(samples))}
    asked = {expression: words(expression) for expression in [rule["expr"] for rule in alerts()] + dashboard_queries()}
    known |= {"cronjob", "kube_cronjob_status_last_schedule_time", "kube_cronjob_status_last_successful_time"}
    assert {expression: names - known for expression, names in asked.items() if names - known} == {}


def test_each_alert_says_what_to_do() -> None:
    for rule in alerts():
        assert rule["labels"]["severity"] in {"critical", "warning"}
        notes = rule["annotations"]
        assert notes["summary"]
        assert notes["action"]
        path, _, heading = notes["runbook"].partition("#")
        assert heading in headings(ROOT / path), rule["alert"]


def real_samples(page: list[str]) -> dict[str, dict[str, float]]:
    """Return the series that the rules read, by member. Each member copies the real m1's, with its own ID and peers."""
    used = set().union(*rule_words()) - {"etcd_server_id", "etcd_network_known_peers", "etcd_network_active_peers"}
    real = dict(line.rsplit(" ", 1) for line in page if metric(line) in used and 'instance="m1"' in line)
    real = {name: value for name, value in real.items() if not re.search(r'\ble="(?!0.256|0.512|8.192|\+Inf)', name)}
    found = {}
    for member in SCRAPED_AT:
        own = f'instance="{member}",job="kvstore"'
        samples = found[member] = {name.replace('"m1"', f'"{member}"'): float(value) for name, value in real.items()}
        samples[f'etcd_server_id{{{own},server_id="{member}"}}'] = 1
        for peer in SCRAPED_AT:
            for kind in ("known",) if peer == member else ("known", "active"):
                samples[f'etcd_network_{kind}_peers{{{own},Local="{member}",Remote="{peer}"}}'] = 1
    return found


def stored(scenario: Scenario, real: dict[str, dict[str, float]]) -> dict[str, str]:
    """Return the series that Prometheus stores if it scrapes each member once a minute, in promtool's notation."""
    changes = [(re.compile(pattern), value) for pattern, value in [*scenario.values.items(), *HEALTHY.items()]]
    found = {}
    for member, samples in real.items():
        seconds = range(SCRAPED_AT[member], scenario.minutes * MINUTE, MINUTE)
        scrapes = {}
        for name, sample in samples.items():
            value = next((value for pattern, value in changes if pattern.search(name)), sample)
            scrapes[name] = [value(second) for second in seconds] if callable(value) else [value] * len(seconds)
        up = next(values for name, values in scrapes.items() if metric(name) == "up")
        for name, values in scrapes.items():
            kept = values if values is up else [one if is_up else None for one, is_up in zip(values, up, strict=True)]
            text = " _ _ ".join(map(str, kept)).replace("None", "stale")
            found[name] = "_ " * (SCRAPED_AT[member] // STEP) + text
    return found


def needed_series(series: dict[str, str], healthy: dict[str, str]) -> dict[str, str]:
    """To save time, omit the input of rules that would see the same values as in the healthy scenario."""
    changed = {metric(name) for name, values in series.items() if not healthy[name].startswith(values)}
    # Always keep the input of the rules that read `up` or the peers, because they would fire without it.
    kept = {"up", "etcd_network_known_peers", *changed}
    needed = set().union(*[read for read in rule_words() if not changed or read & kept])
    return {name: values for name, values in series.items() if metric(name) in needed}


def fired(job: str, names: str, minutes: int) -> dict[str, Any]:
    """Return a promtool check that exactly these alerts have fired at some time."""
    return {
        "expr": f'group by (alertname) (count_over_time(ALERTS{{alertstate="firing", {job}}}[{minutes}m]))',
        "eval_time": f"{minutes}m",
        "exp_samples": [{"labels": f'{{alertname="Kvstore{name}"}}', "value": 1} for name in names.split()],
    }


def test_each_alert_has_a_scenario() -> None:
    named = {f"Kvstore{name}" for scenario in SCENARIOS.values() for name in scenario.firing.split()}
    assert named | {"KvstoreNotScraped", "KvstoreBackupCronJobFailed"} == {rule["alert"] for rule in alerts()}


@pytest.mark.slow
def test_alerts_fire_in_their_scenarios_and_in_no_others(page: list[str], promtool: Any) -> None:
    """Scenarios of equal length share one promtool test as separate jobs, because each test costs 0.25 s."""
    real = real_samples(page)
    healthy = stored(SCENARIOS["healthy"], real)
    series = defaultdict(list)
    checks = defaultdict(list)
    for name, scenario in SCENARIOS.items():
        job = f'job="kvstore: {name}"'
        for one, values in needed_series(stored(scenario, real), healthy).items():
            series[scenario.minutes].append({"series": one.replace('job="kvstore"', job), "values": values})
        checks[scenario.minutes] += [fired(job, scenario.firing, scenario.minutes), fired(NO_JOB, "", scenario.minutes)]
    checks[15] = [fired(NO_JOB, "NotScraped", 15)]  # this test has no series
    tests = [{"interval": f"{STEP}s", "input_series": series[one], "promql_expr_test": checks[one]} for one in checks]
    promtool({"rule_files": [str(FOLDER / "alerts.yaml")], "tests": tests}, "test", "rules")


@pytest.mark.slow
def test_a_backup_cronjob_alerts_unless_its_last_run_has_succeeded(promtool: Any) -> None:
    runs = {"good": {"schedule": 5, "successful": 6}, "bad": {"schedule": 5, "successful": 4}, "new": {"schedule": 5}}
    series = [
        {"series": f'kube_cronjob_status_last_{kind}_time{{cronjob="kvstore-{name}-backup"}}', "values": f"{at}x130"}
        for name, times in runs.items()
        for kind, at in times.items()
    ]
    firing = 'count by (cronjob) (ALERTS{alertname="KvstoreBackupCronJobFailed", alertstate="firing"})'
    samples = [{"labels": f'{{cronjob="kvstore-{name}-backup"}}', "value": 1} for name in ("bad", "new")]
    test = {"input_series": series, "promql_expr_test": [{"expr": firing, "eval_time": "125m", "exp_samples": samples}]}
    promtool({"rule_files": [str(FOLDER / "alerts.yaml")], "tests": [{"interval": "1m", **test}]}, "test", "rules")


@pytest.mark.slow
def test_dashboard_queries_are_valid_promql(promtool: Any) -> None:
    rules = [{"record": f"panel:{number}", "expr": expression} for number, expression in enumerate(dashboard_queries())]
    promtool({"groups": [{"name": "dashboard", "rules": rules}]}, "check", "rules")
