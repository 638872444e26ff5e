"""Computes a run's verdicts from its history, its members and their logs. An undecided check does not pass."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import grpc

from kvstore.pb import history_pb2, history_pb2_grpc
from kvstore.settings.config import ServerConfig
from tests.jepsen.checkers.append import check_append
from tests.jepsen.checkers.counter import check_counter
from tests.jepsen.checkers.increments import check_increments, waits
from tests.jepsen.checkers.lease import check_lease
from tests.jepsen.checkers.lock import check_bare, check_exclusion, check_fenced, lost_bare
from tests.jepsen.checkers.programs import check_programs, summary
from tests.jepsen.checkers.queue import check_queue
from tests.jepsen.checkers.reads import check_reads
from tests.jepsen.checkers.set import check_set
from tests.jepsen.checkers.ttl import check_ttl
from tests.jepsen.checkers.watch import check_watch
from tests.jepsen.faults import NEMESES
from tests.jepsen.faults.clocks import SPEEDS
from tests.jepsen.record import NEVER, Call, history
from tests.jepsen.report import quantiles
from tests.jepsen.workloads import clients_of, is_pruned, programs_of
from tests.support.cluster import Cluster
from tests.support.consistency.agreement import check_log, check_members, check_tables, common_history
from tests.support.consistency.checkers import Truth, Undecided, check_linearizable, check_revisions
from tests.support.consistency.history import CALL_SECONDS, History
from tests.support.waiting import wait_for

PASS = "pass"
FAIL = "FAIL"
UNDECIDED = "UNDECIDED"
SHOWN = 5
COMPACTING = ("compact", "maintenance", "s-")  # name prefixes of the faults that may compact
ELECTION_SECONDS = ServerConfig().election_timeout / 1000  # the default, which no run overrides
# The expected outage after a fault that leaves a majority. A follower waits one to two election timeouts before it
# campaigns. A client whose member is gone retries only after its call times out.
RESUMED_SECONDS = 2 * ELECTION_SECONDS + CALL_SECONDS
# The longest acceptable outage. It allows for a second election, since a vote may split, or an isolated leader may step
# down before the others' election timers start. One more second allows for a busy machine.
LATE_SECONDS = RESUMED_SECONDS + 2 * ELECTION_SECONDS + 1.0


@dataclass
class Verdict:
    name: str
    result: str
    complaints: list[str]
    about: str = ""

    def __str__(self) -> str:
        lines = [f"{self.result:<9} {self.name:<14} {self.about}"]
        return "\n".join([*lines, *(f"          - {one[:600]}" for one in self.complaints[:SHOWN])])


def verdict_of(name: str, check: Callable[[], Iterable[str]], about: str = "") -> Verdict:
    try:
        complaints = list(check())
    except Undecided as error:
        return Verdict(name, UNDECIDED, [str(error)], about)
    except AssertionError as error:
        complaints = [str(error)]
    except grpc.RpcError as error:  # a healed member failed to report its state
        complaints = [f"asked, a member answers {error.code().name}: {error.details()}"]
    return Verdict(name, FAIL if complaints else PASS, complaints, about)


@dataclass
class Evidence:
    """The data of a run that the checkers examine."""

    calls: list[Call]
    lines: list[dict[str, Any]]  # every line of the history
    told: History
    truth: Truth | None = None  # the history that the members have stored; None if it was not read

    @property
    def fastest(self) -> float:
        """The highest rate at which a member's clock may have run. Leases and their locks expire by that clock."""
        sped = any(line["process"] == "nemesis" and line["f"].startswith("clock-speed") for line in self.lines)
        return max(SPEEDS) if sped else 1.0

    @property
    def has_wrong_clocks(self) -> bool:
        """Whether a fault changed the members' clocks, which decide when keys with a TTL expire."""
        return any(line["process"] == "nemesis" and line["f"].startswith("clock-") for line in self.lines)

    @property
    def compacting(self) -> int:
        """The start time of the first fault that may compact, alone or as part of a scenario."""
        faults = [line for line in self.lines if line["process"] == "nemesis"]
        return min((one["time_ns"] for one in faults if one["f"].startswith(COMPACTING)), default=NEVER)


Check = Callable[[Evidence], list[str]]
About = str | Callable[[Evidence], str]
# The checks that are specific to each workload.
CHECKS: dict[str, dict[str, tuple[About, Check]]] = {
    "register": {"linearizable": ("one order explains each key's values", lambda e: check_linearizable(e.told))},
    "set": {"set": ("no element lost, late or from nowhere", lambda e: check_set(e.calls))},
    "append": {"append": ("order of lists, cycles of transactions", lambda e: check_append(e.calls))},
    "counter": {"counters": ("nothing lost, nothing twice, never back", lambda e: check_counter(e.calls))},
    "queue": {"queue": ("each element once, in order, none lost", lambda e: check_queue(e.calls))},
    "lock": {
        "fenced": ("with fencing no append is lost", lambda e: check_fenced(e.calls)),
        "bare": (lambda e: lost_bare(e.calls), lambda e: check_bare(e.calls)),
        "exclusion": (
            lambda e: "one believes to hold a lock" if e.fastest == 1 else "not checked: clocks ran fast",
            lambda e: check_exclusion(e.calls) if e.fastest == 1 else [],
        ),
    },
    "lease": {
        "leases": ("never early, never back, keys go together", lambda e: check_lease(e.calls, e.truth, e.fastest))
    },
    "increments": {
        "exactly once": (lambda e: f"no error, an exact sum; {waits(e.calls)}", lambda e: check_increments(e.calls))
    },
    "ttl": {
        "expiry": (
            lambda e: "not checked: clocks were wrong" if e.has_wrong_clocks else "never early, never late",
            lambda e: [] if e.has_wrong_clocks else check_ttl(e.calls),
        )
    },
    "watch": {"watches": ("nine properties of each watch", lambda e: check_watch(e.lines, e.calls, e.truth))},
    "reads": {
        "refusals": (
            "compacted and future only what is",
            lambda e: check_reads(e.calls, e.compacting),
        )
    },
}


def verdicts_of(
    workload: str, calls: list[Call], lines: list[dict[str, Any]], cluster: Cluster | None, enough: int
) -> list[Verdict]:
    """Return the verdicts of a run.

    A run with fewer than `enough` acknowledged operations fails, because it proves nothing. Without `cluster`, only the
    clients' history is checked.
    """
    counts = {kind: sum(call.type == kind for call in calls) for kind in ("ok", "fail", "info")}
    about = " ".join(f"{kind}={count}" for kind, count in counts.items())
    verdicts = [verdict_of("operations", lambda: [f"fewer than {enough} ok"] if counts["ok"] < enough else [], about)]
    evidence = Evidence(calls, lines, history(calls))

    def members(cluster: Cluster) -> list[str]:
        if is_pruned(workload):  # the revision checks would need the whole history
            common_history(cluster)
            return []
        evidence.truth = check_members(cluster)
        return evidence.truth.complaints

    if cluster is not None:
        about = "equal histories, HashKV and applied indexes" + "; no revision missing" * (not is_pruned(workload))
        verdicts.append(verdict_of("members", lambda: members(cluster), about))
        about = "equal members, leases, alarms, users and roles"
        verdicts.append(verdict_of("tables", lambda: check_tables(cluster), about))
        verdicts.append(verdict_of("logs", lambda: _logs(cluster), "no member logged an unexpected error"))
        logs = "".join(member.log_path.read_text(errors="replace") for member in cluster.members)
        about = f"no alarm in {logs.count('compared the members')} comparisons of the members' data"
        verdicts.append(verdict_of("comparisons", lambda: _false_alarms(logs), about))
        if is_pruned(workload):
            verdicts.append(verdict_of("retention", lambda: _pruned(cluster), "history was pruned"))
    if truth := evidence.truth:
        about = f"responses fit the {truth.last} stored revisions"
        verdicts.append(verdict_of("revisions", lambda: check_revisions(evidence.told, truth), about))
    for name, (said, check) in CHECKS[clients_of(workload)].items():
        about = said if isinstance(said, str) else said(evidence)
        verdicts.append(verdict_of(name, partial(check, evidence), about))
    if programs := programs_of(workload):
        verdicts.append(verdict_of("programs", partial(check_programs, programs, lines), summary(lines)))
    return verdicts


def _pruned(cluster: Cluster) -> list[str]:
    """Check that most of the history was pruned. Otherwise the run would not test retention."""
    stub = history_pb2_grpc.HistoryStub(cluster.members[0].channel)

    def is_mostly_pruned() -> bool:
        found = stub.Budget(history_pb2.HistoryBudgetRequest(), timeout=CALL_SECONDS)
        first_revision = found.whole_revision if found.kept else found.first_revision
        return first_revision > found.header.revision // 2

    wait_for(is_mostly_pruned, "half of the history is pruned")  # dead letters may have held it until the final check
    return []


def _false_alarms(logs: str) -> list[str]:
    """No fault changes a store, so a comparison must find nothing. An alarm counts even if it was disarmed later."""
    return [line for line in logs.splitlines() if '"CORRUPT"' in line or "member is corrupt" in line]


def _logs(cluster: Cluster) -> list[str]:
    for member in cluster.members:
        check_log(member)
    return []


def availability_verdict(faults: list[dict[str, Any]], members: int) -> Verdict:
    """Check that writes resumed in time after each fault that left a majority. `faults` is the report's list."""
    found = [one for one in faults if NEMESES[one["name"]].leaves_majority_of(members) and not one["beside"]]
    late = [
        f"{one['name']} {one['what']}: no write for {one['unavailable']} s, more than {late_after(one['name']):.1f}"
        for one in found
        if one["unavailable"] > late_after(one["name"])
    ]
    if not found:
        return Verdict("availability", PASS, [], "not measured: no fault that leaves a majority came alone")
    took = quantiles(one["unavailable"] for one in found)
    times = " ".join(f"{which}={took[which]:.1f}s" for which in ("p50", "max"))
    soon = sum(one["unavailable"] <= RESUMED_SECONDS for one in found)
    about = f"writes resumed after {len(found)} faults: {times}; {soon} within {RESUMED_SECONDS:.1f}s"
    return Verdict("availability", FAIL if late else PASS, late, about)


def late_after(nemesis: str) -> float:
    """Return the longest acceptable write outage, in seconds, after a fault that leaves a majority."""
    return LATE_SECONDS / (min(SPEEDS) if nemesis.startswith("clock-speed") else 1.0)
