"""The rows of the benchmark, and their measurements. bench/README.md describes the workloads.

Measurements of the same stage run one after another on the same new cluster. Several rows may show different numbers of
one measurement, such as a store's memory and the time of its restart.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from bench import go_client, leader_change, measure, streams
from bench.measure import Effort, Numbers, Scene
from bench.tasks import race as tasks
from bench.topics import batches
from bench.topics import race as topics
from bench.topics.load import GROUP, WRITERS
from bench.turns import Turn
from bench.workflows import race as workflows

PACED_RATE: Final = 300  # calls/s in the rows with a delay: several are in flight, and the CPU is mostly idle
Run = Callable[[Scene], Awaitable[Numbers]]
Prepared = AbstractAsyncContextManager[Turn]  # keeps a system's clients and workers running between its turns


@dataclass(frozen=True)
class Stage:
    """How the cluster is prepared, and for how long it is measured."""

    rounds: int = 3  # each with new servers
    turns: int = 8  # of each system in a round
    seconds: float = 0.3  # of a turn
    has_user: bool = False  # the cluster has mutual TLS, and the Go client logs in as a user who is not root
    seeded: bool = False  # the cluster starts with some keys
    round_trip_ms: float = 0  # between two members


LONG: Final = Stage(turns=6, seconds=1.0)  # for loads with so many calls that a short turn would be mostly its start

# Each of these workloads has a stage of its own, since it leaves tasks or subscriptions behind.
TASKS: Final[dict[str, tuple[tasks.Part, Stage]]] = {
    "tasks-submit-1": (tasks.submitting, Stage()),
    "tasks-complete-1": (partial(tasks.completing, at_once=1), Stage(seconds=0.5)),
    "tasks-complete-20": (partial(tasks.completing, at_once=20), Stage(seconds=0.5)),
}
TOPICS: Final = {
    "topics-publish": topics.Part("published", "ordered"),
    "topics-group-10": topics.Part("delivered", "group"),
    "topics-group-wait": topics.Part("latency", "group"),
    "topics-busy-wait": topics.Part("busy_latency", "group"),
    "topics-append": topics.Part("appended", "none"),
}
BATCHES: Final = {f"topics-batch-{consumers}": consumers for consumers in (1, GROUP)}
WORKFLOWS: Final = {f"workflows-{at_once}": at_once for at_once in workflows.AT_ONCE}

STAGES: Final = {  # in this order
    "memory": Stage(turns=1),  # its measurements need new servers each time
    "small": Stage(seeded=True),
    "go-kubernetes": LONG,
    "user": Stage(has_user=True, seeded=True),
    "rtt2": Stage(seconds=0.5, seeded=True, round_trip_ms=2),
    "rtt30": Stage(seconds=0.5, seeded=True, round_trip_ms=30),
    "failover": Stage(turns=3),
    **{name: stage for name, (_, stage) in TASKS.items()},
    **dict.fromkeys(TOPICS, replace(LONG, seconds=2.0)),  # a thousand publishes are in flight
    **dict.fromkeys(BATCHES, Stage(turns=2, seconds=3.0)),
    # Among many runs, one takes over a second, and a turn must have several of each caller.
    **{name: Stage() if at_once == 1 else replace(LONG, seconds=4.0) for name, at_once in WORKFLOWS.items()},
}


@dataclass(frozen=True)
class Measure:
    """One measurement."""

    name: str
    stage: str
    prepare: Callable[[Scene], Prepared]  # on a cluster of kvstore or etcd
    prepare_peer: Callable[[Effort], Prepared] | None = None  # on a new server of any other peer


def simple(name: str, stage: str, run: Run) -> Measure:
    """Return a measurement that keeps no program running between its turns."""
    return Measure(name, stage, lambda scene: nullcontext(partial(run, scene)))


@dataclass(frozen=True)
class Row:
    """A line of the table."""

    name: str
    what: str
    measure: str
    metric: str = "rate"
    unit: str = "/s"
    peer: str = "etcd"  # empty if the row compares kvstore with itself

    @property
    def is_rate(self) -> bool:
        """Whether a higher figure is better. All figures but rates are costs, such as time or memory."""
        return self.unit == "/s"


def go(workload: str, clients: int, share: float = 0.0, *, follower: bool = False, **task: int) -> Run:
    return partial(go_client.load, workload=workload, clients=clients, share=share, follower=follower, **task)


_MEASURES: Final = [
    simple("go-put-1", "small", go("put", 1)),
    simple("go-put-50", "small", go("put", 50)),
    simple("go-get-50", "small", go("get", 50, 0.01)),
    simple("go-kubernetes", "go-kubernetes", go("kubernetes", 100, 0.01)),
    simple("user-put-50", "user", go("put", 50)),
    simple("rtt2-leader-put", "rtt2", go("put", 50, Rate=PACED_RATE)),
    simple("rtt2-leader-get", "rtt2", go("get", 50, 0.001, Rate=PACED_RATE)),
    simple("rtt30-follower-put", "rtt30", go("put", 50, follower=True, Rate=PACED_RATE)),
    simple("rss-idle", "memory", measure.idle),
    simple("filled", "memory", partial(go_client.filled_store, share=0.2)),
    simple("lease-keepalive", "small", streams.keep_alives),
    simple("failover", "failover", leader_change.killed),
    *[Measure(name, name, partial(tasks.ours, part), partial(tasks.peer, part)) for name, (part, _) in TASKS.items()],
    *[Measure(name, name, partial(topics.ours, part), partial(topics.peer, part)) for name, part in TOPICS.items()],
    *[simple(name, name, partial(batches.compare, consumers=consumers)) for name, consumers in BATCHES.items()],
    *[
        Measure(name, name, partial(workflows.ours, at_once), partial(workflows.peer, at_once))
        for name, at_once in WORKFLOWS.items()
    ],
]
MEASURES: Final = {one.name: one for one in _MEASURES}


def _row(name: str, what: str, metric: str = "rate", unit: str = "/s", peer: str = "etcd") -> Row:
    """Return a row that has the name of its measurement."""
    return Row(name, what, name, metric, unit, peer)


PUBLISHED: Final = [  # the table of the manual
    _row("go-put-1", "puts, 1 client"),
    _row("go-put-50", "puts, 50 clients"),
    _row("user-put-50", "puts, 50 clients, with TLS and users"),
    _row("go-get-50", "linearizable gets, 50 clients"),
    _row("go-kubernetes", "updates as Kubernetes makes them"),
    _row("lease-keepalive", "lease keep-alives, 50 clients"),
    _row("rtt2-leader-put", "median put at the leader, 2 ms between members", "p50_ms", "ms"),
    _row("rtt2-leader-get", "median get at the leader, 2 ms between members", "p50_ms", "ms"),
    _row("rtt30-follower-put", "median put at the follower, 30 ms between members", "p50_ms", "ms"),
    _row("failover", "write outage after `kill -9` of the leader", "gap_ms", "ms"),
    Row("restart-200k", "restart with 200,000 keys", "filled", "restart_s", "s"),
    _row("rss-idle", "memory of an empty member", "rss_mb", "MiB"),
    Row("rss-200k", "memory of a member with 200,000 keys", "filled", "rss_mb", "MiB"),
    Row("tasks-celery-submit-1", "tasks submitted, 1 at a time", "tasks-submit-1", peer=tasks.PEER),
    Row("tasks-celery-complete-1", "tasks run, 1 at a time", "tasks-complete-1", peer=tasks.PEER),
    Row("tasks-celery-complete-20", "tasks run, 20 at a time", "tasks-complete-20", peer=tasks.PEER),
    _row("topics-publish", "messages published", peer=topics.PEER),
    _row("topics-group-10", "messages through a consumer group of 10", peer=topics.PEER),
    _row("topics-group-wait", "median delivery to a consumer group of 10", "p50_ms", "ms", topics.PEER),
    _row("topics-busy-wait", "median delivery to a busy consumer group of 10", "p50_ms", "ms", topics.PEER),
    *[
        _row(name, f"members' CPU time for a group of {count}: batches of 100 / one by one", "cpu_ratio", "", peer="")
        for name, count in BATCHES.items()
    ],
    _row("topics-append", f"appends with an expected version, {WRITERS} writers", peer=topics.PEER),
    *[
        _row(name, f"workflows of {workflows.STEPS} steps, {at_once} at a time", peer=workflows.PEER)
        for name, at_once in WORKFLOWS.items()
    ],
]


def named(*names: str) -> list[Row]:
    rows = {row.name: row for row in PUBLISHED}
    return [rows[name] for name in names]


HEADLINES: Final = named(  # the rows on which a release is compared with the one before
    *("go-put-1", "go-put-50", "go-get-50", "go-kubernetes"),
    *("tasks-celery-complete-20", "topics-group-10", "workflows-1", "workflows-50"),
)
IN_README: Final = named("go-put-1", "go-put-50", "go-get-50", "tasks-celery-complete-20", "topics-group-10")


def chosen(text: str) -> list[Row]:
    """Return the rows that a comma-separated list of names or prefixes selects. Raises ValueError for unknown ones."""
    if not text:
        return PUBLISHED
    if text == "readme":
        return HEADLINES
    names: set[str] = set()
    for part in text.split(","):
        wanted = part.strip()
        exact = {row.name for row in PUBLISHED if row.name == wanted}
        found = exact or {row.name for row in PUBLISHED if wanted and row.name.startswith(wanted)}
        if not found:
            raise ValueError(f"there is no row {wanted!r}; there are: {', '.join(row.name for row in PUBLISHED)}")
        names |= found
    return [row for row in PUBLISHED if row.name in names]
