"""A real Prometheus scrapes three voters and a learner under load, and no alert may fire.

    python -m tools.live.alerts [MINUTES]    # 10 by default; needs micromamba

Prometheus has the configuration of docs/operations/monitoring.md, with the members' addresses as its targets. The run
also fails if an alert could not have fired: if a rule was not evaluated, or a metric that a rule reads had no series.
"""

import json
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import yaml

from tests.support.cluster import Cluster, Member, clean_environment
from tests.support.outside_programs import installed
from tests.support.ports import free_ports
from tests.support.waiting import wait_for
from tests.support.writer import Writer

ROOT = Path(__file__).parents[2]
POLL_SECONDS = 5
METRIC = re.compile(r"\b(?:up|(?:etcd|kvstore|process)_\w+)\b")
ONLY_IN_TROUBLE = {"etcd_debugging_server_alarms"}
# These commands create the metric series that the alert rules for quotas, subscriptions and backup jobs read.
SET_UP = (
    "quota set --prefix load/ --max-bytes 1GB",
    "quota set --for-user * --max-rate 10000",
    "subscription set audit --topic orders",
    "job run backup",
)


def with_peer_tls(*arguments: Any) -> Member:
    """Return a member with peer TLS, so that it has a certificate to report. Its client port stays plain HTTP."""
    member = Member(*arguments)
    member.peer_url = member.peer_url.replace("http:", "https:")
    return member


class Prometheus:
    def __init__(self, address: str) -> None:
        self._address = address

    def get(self, path: str, **parameters: str) -> Any:
        url = f"http://{self._address}/api/v1/{path}?{urlencode(parameters)}"
        with build_opener(ProxyHandler({})).open(url, timeout=30) as response:
            return json.load(response)["data"]

    def query(self, expression: str) -> list[tuple[dict[str, str], float]]:
        return [(one["metric"], float(one["value"][1])) for one in self.get("query", query=expression)["result"]]

    def number(self, expression: str) -> float:
        return sum(value for _, value in self.query(expression))

    def rules(self) -> list[dict[str, Any]]:
        return [rule for group in self.get("rules")["groups"] for rule in group["rules"]]

    def is_ready(self) -> bool:
        try:
            return bool(self.rules())
        except OSError:
            return False


@contextmanager
def running(program: str, folder: Path, targets: list[str]) -> Iterator[Prometheus]:
    page = (ROOT / "docs/operations/monitoring.md").read_text()
    (block,) = re.findall(r"(?s)```yaml\n(rule_files.*?)```", page)
    config = yaml.safe_load(block)
    config["scrape_configs"][0]["static_configs"][0]["targets"] = targets
    (folder / "prometheus.yaml").write_text(yaml.safe_dump(config))
    (folder / "alerts.yaml").symlink_to(ROOT / "deploy/chart/monitoring/alerts.yaml")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    log = folder / "prometheus.log"
    command = [Path(program).absolute(), "--config.file=prometheus.yaml", f"--web.listen-address={address}"]
    with log.open("w") as output, subprocess.Popen(command, cwd=folder, stderr=output) as process:
        try:
            prometheus = Prometheus(address)
            wait_for(prometheus.is_ready, lambda: f"Prometheus; its log:\n{log.read_text()}")
            yield prometheus
        finally:
            process.kill()


def watch(prometheus: Prometheus, minutes: float) -> list[str]:
    """Poll Prometheus for `minutes`, print a summary, and return the problems found."""
    wait_for(lambda: prometheus.number("count(up)") == 4, "the first scrape of each member", 120)
    evaluations: dict[str, set[str]] = defaultdict(set)
    problems = set()
    deadline = time.monotonic() + 60 * minutes
    while time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
        for rule in prometheus.rules():
            if rule["health"] == "ok":
                evaluations[rule["name"]].add(rule["lastEvaluation"])
            elif rule["health"] == "err":
                problems.add(f"{rule['name']} could not be evaluated: {rule['lastError']}")

    whole = f"[{int(minutes) + 5}m]"
    print(f"{'alert':<32}{'evaluations':>12}  series of each metric")
    for rule in prometheus.rules():
        name = rule["name"]
        series = {metric: int(prometheus.number(f"count({metric})")) for metric in METRIC.findall(rule["query"])}
        print(f"{name:<32}{len(evaluations[name]):>12}  {', '.join(map(str, series.values()))}")
        problems.update(f"{one} has no series" for one in series.keys() - ONLY_IN_TROUBLE if not series[one])
        if len(evaluations[name]) < max(minutes - 1, 1):
            problems.add(f"{name} was not evaluated every minute")
    applied = "etcd_server_proposals_applied_total"
    scrapes, good = [prometheus.number(f"sum({kind}_over_time(up{whole}))") for kind in ("count", "sum")]
    learners = prometheus.number("sum(etcd_server_is_learner)")
    spread = prometheus.number(f"max_over_time((max({applied}) - min({applied})){whole[:-1]}:15s])")
    print(f"scrapes: {good:.0f} of {scrapes:.0f} succeeded; learners: {learners:.0f}")
    print(f"staggered scrapes made the members look up to {spread:.0f} log entries apart")
    if learners != 1:
        problems.add("the learner did not stay one")
    for state in ("pending", "firing"):
        found = prometheus.query(f'max by (alertname) (count_over_time(ALERTS{{alertstate="{state}"}}{whole}))')
        listed = ", ".join(f"{labels['alertname']} ({count:.0f} evaluations)" for labels, count in found)
        print(f"{state}: {listed or 'none'}")
        if state == "firing":
            problems.update(f"{labels['alertname']} fired" for labels, _ in found)
    return sorted(problems)


def run(program: str, minutes: float, folder: Path) -> list[str]:
    (folder / "backups").mkdir(parents=True, exist_ok=True)
    flags = ["--peer-auto-tls", f"--backup-url=file://{folder}/backups", f"--backup-dir={folder}/jobs"]
    with Cluster(3, folder, flags=flags, make=with_peer_tls) as cluster:
        learner = cluster.add_member(learner=True)
        learner.start()
        learner.wait_ready()
        voters = cluster.members[:3]
        kvctl = [Path(sys.executable).with_name("kvctl"), f"--endpoints={voters[0].target}", "--command-timeout=60s"]
        for words in SET_UP:
            subprocess.run(
                [*kvctl, *words.split()], env=clean_environment(), stdout=subprocess.DEVNULL, check=True, timeout=120
            )
        writer = Writer([cluster.kv(member) for member in voters], 0)
        with running(program, folder, [member.target for member in cluster.members]) as prometheus:
            print(f"Prometheus scrapes three voters and a learner for {minutes:g} minutes", flush=True)
            writer.start()
            try:
                problems = watch(prometheus, minutes)
            finally:
                writer.stop()
        shipped = sum(path.is_file() for path in folder.glob("backups/**/*"))
        print(f"puts: {len(writer.acknowledged)} acknowledged, {len(writer.failed)} failed; backup files: {shipped}")
        return problems if writer.acknowledged else [*problems, "no put was acknowledged"]


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the members are stopped
    prometheus = str(installed("prometheus") / "bin/prometheus")
    minutes = float(sys.argv[1]) if sys.argv[1:] else 10
    with tempfile.TemporaryDirectory(prefix="kvstore-alerts-") as folder:
        problems = run(prometheus, minutes, Path(folder))
    if problems:
        sys.exit(f"FAILED: {'; '.join(problems)}")
    print("OK: no alert fired")


if __name__ == "__main__":
    main()
