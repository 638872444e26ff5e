"""The rows of the benchmark, their measurements, and the ratio to the other system that each must reach.

Measurements of the same stage run one after another on the same new cluster. Several rows may show different numbers of
one measurement, such as puts/s and CPU for a put.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from bench import counters, external, fsyncs, go_client, leader_change, measure, streams
from bench.load import Operation
from bench.measure import Numbers, Scene
from bench.messages import Keys
from bench.tasks import race
from bench.topics import race as topics
from bench.topics.load import FANS

MIB: Final = 1 << 20
OPEN_LOOP_RATE: Final = 2000.0  # puts/s, well below what etcd can do on two cores
PACED_RATE: Final = 300  # calls/s in the rows with a delay: several are in flight, and the CPU is mostly idle
ROUNDS: Final = 3
Run = Callable[[Scene], Awaitable[Numbers]]


@dataclass(frozen=True)
class Stage:
    """How the cluster is prepared, and how often."""

    rounds: int = ROUNDS
    is_main: bool = False  # the stage has the most important rows, so it is measured first
    size: int = 3
    tls: bool = False
    has_user: bool = False  # authentication is on, and the Go client logs in as a user who is not root
    seeded: bool = False  # the cluster starts with some keys
    first: str = ""  # the measurement that must come first, since the others need its keys
    delays_ms: tuple[float, ...] = ()  # by member; the round trip between two members is the sum of theirs


@dataclass(frozen=True)
class Network:
    """The delays between the members, and the targets of the rows with these delays."""

    what: str
    delays_ms: tuple[float, ...]
    paced_put: float | None = None  # like `paced_get`, the least ratio of etcd's median to ours
    paced_get: float | None = None
    put_50: tuple[float | None, float | None] = (None, None)  # must and aim
    kubernetes: tuple[float | None, float | None] = (None, None)
    binds_plain_puts: bool = False  # whether `paced_put` holds for the plain build too


NETWORKS: Final = {
    "rtt0": Network("no delay", ()),
    "rtt2": Network("2 ms", (1, 1, 1), 0.97, 0.97, (1.6, 2.5), (1.4, 2.0)),
    "rtt30": Network("30 ms", (15, 15, 15), 0.97, 1.25, (1.05, 1.3), (1.3, 1.7), binds_plain_puts=True),
    "far": Network("2 ms, one member at 30 ms", (1, 1, 29), 0.97, 0.97),
}
DELAYED: Final = {name: network for name, network in NETWORKS.items() if network.delays_ms}
PACED: Final = [(call, where) for call in ("put", "get") for where in ("leader", "follower")]

STAGES: Final = {  # in this order; a stage that takes long or whose result does not vary has one round
    "go": Stage(rounds=5, is_main=True, seeded=True),
    "go-kubernetes": Stage(rounds=5, is_main=True),
    "user": Stage(rounds=5, is_main=True, tls=True, has_user=True, seeded=True),
    "user-kubernetes": Stage(rounds=5, is_main=True, tls=True, has_user=True),
    **{name: Stage(is_main=True, seeded=True, delays_ms=one.delays_ms) for name, one in DELAYED.items()},
    **{
        f"{name}-kubernetes": Stage(rounds=ROUNDS if one.kubernetes[0] else 1, is_main=True, delays_ms=one.delays_ms)
        for name, one in DELAYED.items()
    },
    **{f"{name}-values": Stage(rounds=1, is_main=True, delays_ms=one.delays_ms) for name, one in DELAYED.items()},
    "topics": Stage(is_main=True),
    "go-reads": Stage(),
    "go-delete": Stage(rounds=1),
    "rtt0": Stage(rounds=1, seeded=True),
    "idle": Stage(rounds=1),
    "small": Stage(seeded=True),
    "tls": Stage(tls=True, seeded=True),
    "values": Stage(),
    "million": Stage(rounds=1, first="put-1m"),
    "failover": Stage(rounds=1),
    "outside": Stage(rounds=1),
    "tasks": Stage(rounds=1),
    "counter": Stage(),
    "expiry": Stage(rounds=1),
    "objects": Stage(rounds=1, size=1),
}


@dataclass(frozen=True)
class Measure:
    """One measurement."""

    name: str
    stage: str
    run: Run


@dataclass(frozen=True)
class Row:
    """A line of the table.

    `must` and `aim` are targets for the ratio of kvstore to the other system: minimums, or maximums if `lower` is set.
    """

    name: str
    what: str
    measure: str
    must: float | None = None
    aim: float | None = None
    metric: str = "rate"
    unit: str = "/s"
    lower: bool = False
    p99: float | None = None  # the maximum ratio of our p99 to the other's
    other: str = "etcd"
    binds_plain: bool = True  # whether the plain build must reach the targets too


def one(operation: Callable[[Keys], Operation]) -> Callable[[Keys], Callable[[], Operation]]:
    """Return a picker that always chooses the same operation."""

    def pick(keys: Keys) -> Callable[[], Operation]:
        chosen = operation(keys)
        return lambda: chosen

    return pick


PUT, GET = one(Keys.put), one(Keys.get)
SERIALIZABLE = one(partial(Keys.get, serializable=True))


def closed(
    pick: Callable[[Keys], Callable[[], Operation]],
    connections: int,
    each: int = 1,
    *,
    follower: bool = False,
    large: bool = False,
) -> Run:
    return partial(measure.closed, pick=pick, connections=connections, each=each, follower=follower, large=large)


def go(workload: str, clients: int, share: float = 0.0, *, follower: bool = False, **task: int) -> Run:
    return partial(go_client.load, workload=workload, clients=clients, share=share, follower=follower, **task)


def _go_measures(stage: str) -> list[Measure]:
    return [
        Measure(f"{stage}-put-1", stage, go("put", 1)),
        Measure(f"{stage}-put-50", stage, go("put", 50)),
        Measure(f"{stage}-get-50", stage, go("get", 50, 0.01)),
        Measure(f"{stage}-kubernetes", f"{stage}-kubernetes", go("kubernetes", go_client.CALLERS, 0.01)),
    ]


def _network_measures(name: str) -> list[Measure]:
    found = [
        Measure(f"{name}-{where}-{call}", name, go(call, 50, 0.001, follower=where == "follower", Rate=PACED_RATE))
        for call, where in PACED
    ]
    if name in DELAYED:  # without a delay, these are the rows go-put-50, go-kubernetes and value-1m
        found += [
            Measure(f"{name}-put-50", name, go("put", 50)),
            Measure(f"{name}-kubernetes", f"{name}-kubernetes", go("kubernetes", go_client.CALLERS, 0.01)),
            Measure(f"{name}-value-1m", f"{name}-values", go("put", 10, Bytes=MIB)),
        ]
    return found


_MEASURES: Final = [
    *_go_measures("go"),
    *_go_measures("user"),
    Measure("go-big-reads", "go-reads", go("big-reads", 1, 0.02)),
    Measure("go-big-delete", "go-delete", go("big-delete", 1, 0.3)),
    *[one for name in NETWORKS for one in _network_measures(name)],
    Measure("objects", "objects", go_client.large_store),
    Measure("rss-idle", "idle", measure.idle),
    Measure("fsync", "idle", fsyncs.count),
    Measure("put-1", "small", closed(PUT, 1)),
    Measure("put-50", "small", closed(PUT, 50)),
    Measure("put-1000", "small", closed(PUT, 100, 10)),
    Measure("put-latency", "small", partial(measure.paced, rate=OPEN_LOOP_RATE)),
    Measure("get-lin-50", "small", closed(GET, 50)),
    Measure("get-lin-1000", "small", closed(GET, 100, 10)),
    Measure("get-ser-50", "small", closed(SERIALIZABLE, 50)),
    Measure("get-ser-1000", "small", closed(SERIALIZABLE, 100, 10)),
    Measure("mix-50", "small", closed(Keys.mix, 50)),
    Measure("txn-50", "small", closed(one(Keys.txn), 50)),
    Measure("range-1000", "small", closed(one(partial(Keys.range, count=1000)), 10)),
    Measure("follower-put-50", "small", closed(PUT, 50, follower=True)),
    Measure("follower-get-50", "small", closed(GET, 50, follower=True)),
    Measure("watch-fanout", "small", streams.fan_out),
    Measure("watch-full", "small", streams.full_rate),
    Measure("lease-keepalive", "small", streams.keep_alives),
    Measure("tls-put-50", "tls", closed(PUT, 50)),
    Measure("tls-get-50", "tls", closed(GET, 50)),
    Measure("value-64k", "values", closed(one(partial(Keys.put, value_bytes=MIB // 16)), 10, large=True)),
    Measure("value-1m", "values", closed(one(partial(Keys.put, value_bytes=MIB)), 10, large=True)),
    Measure("put-1m", "million", measure.counted),
    Measure("size-1m", "million", measure.sizes),
    Measure("count-1m", "million", measure.total),
    Measure("watch-catchup", "million", streams.catch_up),
    Measure("restart-1m", "million", measure.restart),
    Measure("increment-50", "counter", counters.contended),
    Measure("expiry", "expiry", counters.expiry),
    Measure("failover", "failover", leader_change.killed),
    Measure("h2load-put", "outside", partial(external.h2load, put=True)),
    Measure("h2load-get", "outside", partial(external.h2load, put=False)),
    Measure("check-perf-s", "outside", partial(external.check_perf, load="s")),
    Measure("check-perf-m", "outside", partial(external.check_perf, load="m")),
    Measure("check-perf-l", "outside", partial(external.check_perf, load="l")),
    Measure("check-perf-xl", "outside", partial(external.check_perf, load="xl")),
    Measure("tasks", "tasks", race.ours),
    Measure("topics", "topics", topics.ours),
]
MEASURES: Final = {one.name: one for one in _MEASURES}

# Each is compared with Celery and with RQ. kvstore must not be slower than Celery.
_TASKS: Final = [
    ("submit-1", "submit, 1 client", "submit_1"),
    ("submit-20", "submit, 20 clients", "submit_20"),
    ("complete-1", "completed, concurrency 1", "complete_1"),
    ("complete-20", "completed, concurrency 20", "complete_20"),
    ("start-1", "p50 from submit to start, concurrency 1", "start_p50_1"),
    ("start-p99-1", "p99 from submit to start, concurrency 1", "start_p99_1"),
    ("start-20", "p50 from submit to start, concurrency 20", "start_p50_20"),
    ("start-p99-20", "p99 from submit to start, concurrency 20", "start_p99_20"),
    ("prefetch", "completed, concurrency 1, prefetch 3", "complete_ahead"),
]


def _tasks(other: str) -> list[Row]:
    found = []
    for name, what, metric in _TASKS:
        if (other, name) == ("rq", "prefetch"):  # RQ cannot prefetch
            continue
        lower = name.startswith("start")
        must, aim = (None, None) if other == "rq" else (1.0, 0.33 if lower else 3.0)
        unit = "ms" if lower else "/s"
        title = f"tasks: {what}"
        found.append(Row(f"tasks-{other}-{name}", title, "tasks", must, aim, metric, unit, lower, other=other))
    return found


def _topics(name: str, other: str, must: float | None, mode: str = "") -> list[Row]:
    row = partial(Row, measure="topics", other=other)
    title = "consumer group" if mode else "topics"
    wait = partial(row, must=must, unit="ms", lower=True)
    return [
        row(f"{name}-publish", f"{title}: publish, 100 x 10", must=must, aim=must and 1.5, metric=f"{mode}publish"),
        wait(f"{name}-wait", f"{title}: p50 delivery latency", metric=f"{mode}wait_p50"),
        wait(f"{name}-wait-p99", f"{title}: p99 delivery latency", metric=f"{mode}wait_p99"),
        *[
            row(f"{name}-fan-{count}", f"topics: fan-out to {count:,}", metric=f"fan_{count}")
            for count in FANS
            if not mode
        ],
    ]


def _network_rows(name: str, network: Network) -> list[Row]:
    def row(suffix: str, what: str, must: float | None = None, aim: float | None = None) -> Row:
        return Row(f"{name}-{suffix}", f"{network.what}: {what}", f"{name}-{suffix}", must, aim, binds_plain=False)

    found = []
    for call, where in PACED:
        least = network.paced_put if call == "put" else network.paced_get
        paced = row(f"{where}-{call}", f"p50 of a {call} at the {where}, {PACED_RATE}/s", least and 1 / least)
        paced = replace(paced, metric="p50_ms", unit="ms", lower=True)
        found.append(replace(paced, p99=1.1, binds_plain=network.binds_plain_puts) if call == "put" else paced)
    if name in DELAYED:
        found += [
            row("put-50", "put, 50 connections", *network.put_50),
            row("kubernetes", "updates as Kubernetes makes them", *network.kubernetes),
            row("value-1m", "put of 1 MiB, 10 connections"),
        ]
    return found


_GO: Final = [
    Row("go-put-1", "put, 1 client", "go-put-1", 1.1, 1.4, binds_plain=False),
    Row("go-put-50", "put, 50 connections", "go-put-50", 2.2, 3.0, binds_plain=False),
    Row("go-get-50", "get linearizable, 50 connections", "go-get-50", 1.9, 2.7, binds_plain=False),
    Row("go-kubernetes", "updates as Kubernetes makes them", "go-kubernetes", 1.5, 2.5, binds_plain=False),
    Row("go-big-reads", "p99 of a put beside big reads", "go-big-reads", 1.0, 0.5, "p99_ms", "ms", True),
    Row("go-big-delete", "longest put in a big delete", "go-big-delete", 0.5, 0.05, "slowest_ms", "ms", True),
]
_GENERATOR: Final = [
    Row("put-1", "put, 1 client", "put-1", 1.0, 1.3, p99=1.0),
    Row("put-50", "put, 50 clients", "put-50", 2.0, 3.0, p99=1.0),
    Row("put-1000", "put, 100 connections x 10", "put-1000", 3.0, 4.0, p99=1.0),
    Row("put-1m", "put, 1,000,000 new keys, 100 x 10", "put-1m", 2.0, 3.0, p99=0.5),
    Row("get-lin-50", "get linearizable, 50 clients", "get-lin-50", 2.5, 4.0, p99=1.0),
    Row("get-lin-1000", "get linearizable, 100 x 10", "get-lin-1000", 3.0, 4.0, p99=1.0),
    Row("get-ser-50", "get serializable, 50 clients", "get-ser-50", 2.5, 4.0, p99=1.0),
    Row("get-ser-1000", "get serializable, 100 x 10", "get-ser-1000", 1.3, 2.0, p99=1.0),
    Row("mix-50", "mix, 20 % puts, 50 clients", "mix-50", 2.0, 3.0, p99=1.0),
    Row("txn-50", "txn (compare, put), 50 clients", "txn-50", 1.5, 2.0, p99=1.0),
    Row("range-1000", "range of 1,000 keys, 10 clients", "range-1000", 0.8, 1.5, p99=1.0),
    Row("count-1m", "count of a prefix of 1,000,000, 1 client", "count-1m", 1.0, 10.0, p99=1.0),
    Row("follower-put-50", "put through a follower, 50 clients", "follower-put-50", 1.2, 1.6, p99=1.0),
    Row("follower-get-50", "get linearizable through a follower", "follower-get-50", 1.2, 1.6, p99=1.0),
    Row("watch-fanout", "events to 1,000 watchers", "watch-fanout", 1.2, 2.0),
    Row("watch-full", "events to 1 watcher at full put rate", "watch-full", 1.2, 2.0),
    Row("watch-catchup", "events from 500,000 revisions back, for up to 10 s", "watch-catchup", 1.2, 2.0),
    Row("lease-keepalive", "lease keep-alives, 50 streams", "lease-keepalive", 1.0, 1.5, p99=1.0),
    Row("tls-put-50", "TLS: put, 50 clients", "tls-put-50", 1.2, 1.6, p99=1.0),
    Row("tls-get-50", "TLS: get linearizable, 50 clients", "tls-get-50", 1.0, 1.3, p99=1.0),
    Row("value-64k", "put of 64 KiB, 10 clients", "value-64k", 0.8, 1.2, p99=1.0),
    Row("value-1m", "put of 1 MiB, 10 clients", "value-1m", 0.8, 1.2, p99=1.0),
    Row("cpu-put-1000", "CPU per put, 100 x 10, all members", "put-1000", 0.6, 0.4, "cpu_us", "us", lower=True),
    Row("put-latency", "p99 of puts at a fixed 2,000/s", "put-latency", 1.0, None, "p99_ms", "ms", lower=True),
    Row("fsync", "syncs per put, 1 client, all members", "fsync", metric="syncs_per_put", unit=""),
    Row("h2load-put", "h2load: put of one key, 100 x 10", "h2load-put"),
    Row("h2load-get", "h2load: get of one key, 100 x 10", "h2load-get"),
]
_SIZES: Final = [
    Row("rss-idle", "RSS per member, idle", "rss-idle", 2.5, 1.5, "rss_mb", "MB", lower=True),
    Row("rss-1m", "RSS per member at 1,000,000 keys", "size-1m", 0.5, 0.33, "rss_mb", "MB", lower=True),
    Row(
        "rss-restart",
        "RSS per member after a restart with 1,000,000 keys",
        "restart-1m",
        0.33,
        0.25,
        "rss_mb",
        "MB",
        lower=True,
    ),
    Row("disk-1m", "disk per member at 1,000,000 keys", "size-1m", 0.9, 0.5, "disk_mb", "MB", lower=True),
    Row(
        "restart-1m",
        "restart with 1,000,000 keys, to the first read",
        "restart-1m",
        0.5,
        0.25,
        "restart_s",
        "s",
        lower=True,
    ),
    Row("failover", "kill -9 of the leader: write outage", "failover", 0.75, 0.3, "gap_ms", "ms", lower=True),
]
TABLES: Final = {  # the tables of the manual, by title
    "On loopback, with etcd's Go client": _GO,
    "With a delay between members": [row for name, network in NETWORKS.items() for row in _network_rows(name, network)],
    "On loopback, with the project's generator": _GENERATOR,
    "Memory, disk, restart and failover": _SIZES,
    "Task queues beside Celery": _tasks("celery"),
    "Topics beside NATS JetStream and etcd": [
        *_topics("topics", "nats", 1.0),
        *_topics("topics-shared", "nats", 1.0, "shared_"),
        Row("topics-group-10", "consumer group of 10", "topics", 1.0, 1.5, "group", other="nats", binds_plain=False),
        *_topics("topics-etcd", "etcd", None),
    ],
}
PUBLISHED: Final = [row for rows in TABLES.values() for row in rows]
ROWS: Final = [  # the rows that are not published run only if they are named
    *PUBLISHED,
    *[  # the first four rows, with 0.9 of their targets
        Row(name, f"{row.what}; TLS and a user", name, row.must and round(0.9 * row.must, 2), binds_plain=False)
        for row in _GO[:4]
        for name in [row.name.replace("go-", "user-")]
    ],
    Row("objects-update", "150,000 pods on one member: updates", "objects", 1.5),
    Row("objects-list", "150,000 pods: a full list", "objects", 1.0, None, "list_s", "s", lower=True),
    Row("objects-memory", "150,000 pods: RSS", "objects", 1 / 3, None, "rss_mb", "MB", lower=True),
    Row("objects-disk", "150,000 pods: disk", "objects", 1 / 3, None, "disk_mb", "MB", lower=True),
    Row("objects-restart", "150,000 pods: restart", "objects", metric="restart_s", unit="s", lower=True),
    Row("increment-50", "increments of one key, 50 clients; etcd: compare-and-swap", "increment-50", 20.0),
    Row(
        "expiry-p99", "1,000,000 keys expire: p99 of puts / before", "expiry", metric="p99_ratio", unit="", other="none"
    ),
    Row("expiry-rss", "1,000,000 keys expire: RSS / before", "expiry", metric="rss_ratio", unit="", other="none"),
    Row("check-perf-s", "check perf s: slowest put", "check-perf-s", metric="slowest_ms", unit="ms", lower=True),
    Row("check-perf-m", "check perf m: slowest put", "check-perf-m", metric="slowest_ms", unit="ms", lower=True),
    Row("check-perf-l", "check perf l: puts of 8,000/s", "check-perf-l"),
    Row("check-perf-xl", "check perf xl: puts of 15,000/s", "check-perf-xl"),
    *_tasks("rq"),
]


def chosen(text: str) -> list[Row]:
    """Return the rows that a comma-separated list of names or prefixes selects. Raises ValueError for unknown ones."""
    if not text:
        return PUBLISHED
    names: set[str] = set()
    for part in text.split(","):
        wanted = part.strip()
        exact = {row.name for row in ROWS if row.name == wanted}
        found = exact or {row.name for row in ROWS if wanted and row.name.startswith(wanted)}
        if not found:
            raise ValueError(f"there is no row {wanted!r}; there are: {', '.join(row.name for row in ROWS)}")
        names |= found
    return [row for row in ROWS if row.name in names]
