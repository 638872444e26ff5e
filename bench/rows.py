"""The rows of the benchmark, and their measurements.

Measurements of the same stage run one after another on the same new cluster. Several rows may show different numbers of
one measurement, such as puts/s and CPU for a put.

The rows that are not published (bench/README.md has the others) run only if `ROW` names them. "100 x 10" means 100
connections with 10 concurrent calls each.

These rows use etcd's Go client. The program in `go/` takes 50 to 300 us of CPU per call on the shared cores.

- go-put-paced: One client puts every 10 ms.
- user-*: go-put-1, go-put-paced, go-put-50, go-get-50 and go-kubernetes with mutual TLS and a user who is not root.
- rtt2-*, rtt30-*: Paced puts and gets at the leader and at a follower, go-put-50, go-kubernetes and values of 1 MiB,
  with that round trip in ms between the members.
- far-*: The same with 2 ms between the leader and the follower that serves the load, and 30 ms to the third member.
- rtt0-*: The paced calls without a proxy.
- go-big-reads: One client puts while four repeatedly read 20,000 values of 2 kB in one range.
- go-big-delete: One client puts during a delete of 300,000 keys, and for 2 s after it.

These rows use the project's generator. It takes 6 to 20 us of CPU per call with 100 x 10, where a general client
would need more than the servers. Its values are incompressible, and it puts no key twice.

- put-1, put-50, put-1000: Puts of 256 B over 1 connection, 50 connections, and 100 x 10.
- put-1m: 1,000,000 puts into a new cluster, 100 x 10. The other rows with a million keys use the same cluster.
- get-lin-*, get-ser-*: Linearizable and serializable gets of existing keys.
- mix-50: One put for every four linearizable gets.
- txn-50: A transaction that puts a new key if it does not exist.
- count-1m: A count of all keys by their common prefix, over 1 connection.
- follower-put-50, follower-get-50: 50 connections to one follower.
- watch-fanout: 1,000 watches of one prefix, 10 on each of 100 streams. (With 1,000 streams, etcd needs almost three
  times the CPU.) At most 20 puts are undelivered at a time.
- watch-full: put-1000 with one watcher, until the watcher has the last event.
- watch-catchup: A watch that starts 500,000 revisions back, until it has the newest event, but for 10 s at most. etcd
  needs minutes, so its figure is the rate at the start. That is several times below its average, so the ratio
  overstates kvstore's lead.
- tls-put-50, tls-get-50: put-50 and get-lin-50 with mutual TLS, also between the members.
- value-64k, value-1m: Puts of 64 KiB and 1 MiB over 10 connections.
- disk-1m: Mean size of a data directory, including the log.
- cpu-put-1000: CPU time during put-1000.
- cpu-idle: The mean CPU time of a member of an empty cluster without clients.
- put-latency: p99 at a fixed rate of 2,000 puts per second over 50 connections.
- rss-1m, rss-restart, restart-1m: Memory after put-1m and after a restart, and the time of that restart.
- fsync: The syncs of all members for one put, counted with `strace`. The row is refused if they are too few for a
  majority.

These rows use other clients.

- h2load-put, h2load-get: One key, with h2load (Debian: nghttp2-client) as the client.
- check-perf-s, -m, -l, -xl: One minute of `etcdctl check perf`: 50 clients at 150 puts/s, 200 at 1,000, 500 at 8,000,
  and 1,000 at 15,000. It fails below 90 % of that rate, or if a put takes more than half a second.
- tasks-*-submit-20: 20 clients in one process submit tasks.
- tasks-*-start-*: The time from submit to start, with one task every 50 ms.
- tasks-celery-prefetch: complete-1 with both workers prefetching three tasks, as Celery does by default.
- tasks-rq-*: The task rows beside RQ 3.1, which cannot prefetch.
- topics-wait, topics-shared-*: Delivery to an ordered subscription, and to a consumer group of one, at 1,000 messages
  per second.
- topics-fan-*: Deliveries to consumers that each receive every message and track their own offsets (watches; ordered
  consumers in NATS).
- topics-etcd-*: kvstore's client, in the faster build of the run, puts and watches the same keys on etcd.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from bench import counters, external, fsyncs, go_client, leader_change, measure, streams
from bench.load import Operation
from bench.measure import Effort, Numbers, Scene
from bench.messages import Keys
from bench.tasks import race as tasks
from bench.topics import batches
from bench.topics import race as topics
from bench.topics.load import FANS, GROUP, WRITERS
from bench.turns import Turn
from bench.workflows import race as workflows

MIB: Final = 1 << 20
OPEN_LOOP_RATE: Final = 2000.0  # puts/s, well below what etcd can do on two cores
PACED_RATE: Final = 300  # calls/s in the rows with a delay: several are in flight, and the CPU is mostly idle
QUIET_RATE: Final = 100  # puts/s, so that each put finds the members asleep
Run = Callable[[Scene], Awaitable[Numbers]]
Prepared = AbstractAsyncContextManager[Turn]  # keeps a system's clients and workers running between its turns


@dataclass(frozen=True)
class Stage:
    """How the cluster is prepared, and for how long it is measured."""

    rounds: int = 3  # each with new servers
    turns: int = 8  # of each system in a round
    seconds: float = 0.3  # of a turn
    size: int = 3
    tls: bool = False
    has_user: bool = False  # authentication is on, and the Go client logs in as a user who is not root
    seeded: bool = False  # the cluster starts with some keys
    first: str = ""  # the measurement that must come first, since the others need its keys
    delays_ms: tuple[float, ...] = ()  # by member; the round trip between two members is the sum of theirs


NETWORKS: Final[dict[str, tuple[str, tuple[float, ...]]]] = {  # the description, and the delays by member
    "rtt0": ("no delay", ()),
    "rtt2": ("2 ms between members", (1, 1, 1)),
    "rtt30": ("30 ms between members", (15, 15, 15)),
    "far": ("2 ms between members, 30 ms to one", (1, 1, 29)),
}
DELAYED: Final = {name: delays for name, (_, delays) in NETWORKS.items() if delays}
PACED: Final = [(call, where) for call in ("put", "get") for where in ("leader", "follower")]

LONG: Final = Stage(turns=6, seconds=1.0)  # for loads with so many calls that a short turn would be mostly its start
ONCE: Final = Stage(turns=1, seconds=5.0)  # for measurements that need new servers each time, or a long window

# Each of these workloads has a stage of its own, since it leaves tasks or subscriptions behind.
TASKS: Final[dict[str, tuple[tasks.Part, Stage]]] = {
    **{
        f"tasks-{name}-{count}": (partial(part, at_once=count), stage)
        for name, part, stage in [
            ("submit", tasks.submitting, Stage()),
            ("complete", tasks.completing, Stage(seconds=0.5)),
            ("start", tasks.starting, replace(ONCE, seconds=15.0)),  # a p99 needs hundreds of tasks
        ]
        for count in tasks.CONCURRENCIES
    },
    "tasks-prefetch": (partial(tasks.completing, at_once=1, ahead=tasks.AHEAD), Stage(seconds=0.5)),
}
TOPICS: Final = {
    "topics-publish": topics.Part("published", "ordered"),
    "topics-ordered-wait": topics.Part("latency", "ordered"),
    "topics-shared-publish": topics.Part("published", "group"),
    "topics-shared-wait": topics.Part("latency", "group"),
    "topics-group-10": topics.Part("delivered", "group", GROUP),
    "topics-group-wait": topics.Part("latency", "group", GROUP),
    "topics-busy-wait": topics.Part("busy_latency", "group", GROUP),
    **{f"topics-fan-{count}": topics.Part("delivered", "fan", count) for count in FANS},
    "topics-append": topics.Part("appended", "fan", consumers=0),
}
BATCHES: Final = {f"topics-batch-{consumers}": consumers for consumers in (1, GROUP)}
WORKFLOWS: Final = {f"workflows-{at_once}": at_once for at_once in workflows.AT_ONCE}

STAGES: Final = {  # in this order; a stage that takes long and has no published row has one round
    "memory": ONCE,
    "small": Stage(seeded=True),
    "go-kubernetes": LONG,
    "user": Stage(tls=True, has_user=True, seeded=True),
    "user-kubernetes": replace(LONG, tls=True, has_user=True),
    **{name: Stage(seconds=0.5, seeded=True, delays_ms=delays) for name, (_, delays) in NETWORKS.items()},
    **{f"{name}-kubernetes": replace(LONG, delays_ms=delays) for name, delays in DELAYED.items()},
    **{f"{name}-values": replace(LONG, delays_ms=delays) for name, delays in DELAYED.items()},
    "failover": Stage(turns=3),
    **{name: stage for name, (_, stage) in TASKS.items()},
    **dict.fromkeys(TOPICS, replace(LONG, seconds=2.0)),  # a thousand publishes are in flight
    **dict.fromkeys(BATCHES, Stage(turns=2, seconds=3.0)),
    # Among many runs, one takes over a second, and a turn must have several of each caller.
    **{name: Stage() if at_once == 1 else replace(LONG, seconds=4.0) for name, at_once in WORKFLOWS.items()},
    "go-reads": ONCE,
    "go-delete": replace(ONCE, rounds=1),
    "tls": Stage(tls=True, seeded=True),
    "values": LONG,
    "million": replace(ONCE, rounds=1, first="put-1m"),
    "outside": replace(ONCE, rounds=1),
    "counter": LONG,
    "expiry": replace(ONCE, rounds=1),
    "objects": replace(ONCE, rounds=1, size=1),
}


@dataclass(frozen=True)
class Measure:
    """One measurement."""

    name: str
    stage: str
    prepare: Callable[[Scene], Prepared]  # on a cluster of kvstore or etcd
    prepare_peer: Callable[[str, Effort], Prepared] | None = None  # on a new server of any other system

    async def run(self, scene: Scene) -> Numbers:
        """Measure a single turn."""
        async with self.prepare(scene) as turn:
            return await turn()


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
    peers: tuple[str, ...] = ("etcd",)  # the row shows the best of these systems

    @property
    def is_rate(self) -> bool:
        """Whether a higher figure is better. All figures but rates are costs, such as time or memory."""
        return self.unit == "/s"


def one(operation: Callable[[Keys], Operation]) -> Callable[[Keys], Callable[[], Operation]]:
    """Return a picker that always chooses the same operation."""

    def pick(keys: Keys) -> Callable[[], Operation]:
        chosen = operation(keys)
        return lambda: chosen

    return pick


PUT = one(Keys.put)
GET = one(Keys.get)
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


def _go_measures(prefix: str, stage: str) -> list[Measure]:
    return [
        simple(f"{prefix}-put-1", stage, go("put", 1)),
        simple(f"{prefix}-put-paced", stage, go("put", 1, Rate=QUIET_RATE)),
        simple(f"{prefix}-put-50", stage, go("put", 50)),
        simple(f"{prefix}-get-50", stage, go("get", 50, 0.01)),
        simple(f"{prefix}-kubernetes", f"{prefix}-kubernetes", go("kubernetes", go_client.CALLERS, 0.01)),
    ]


def _network_measures(name: str) -> list[Measure]:
    found = [
        simple(f"{name}-{where}-{call}", name, go(call, 50, 0.001, follower=where == "follower", Rate=PACED_RATE))
        for call, where in PACED
    ]
    if name in DELAYED:  # without a delay, these are the rows go-put-50, go-kubernetes and value-1m
        found += [
            simple(f"{name}-put-50", name, go("put", 50)),
            simple(f"{name}-kubernetes", f"{name}-kubernetes", go("kubernetes", go_client.CALLERS, 0.01)),
            simple(f"{name}-value-1m", f"{name}-values", go("put", 10, Bytes=MIB)),
        ]
    return found


_MEASURES: Final = [
    *_go_measures("go", "small"),
    *_go_measures("user", "user"),
    simple("go-big-reads", "go-reads", go("big-reads", 1, 0.02)),
    simple("go-big-delete", "go-delete", go("big-delete", 1, 0.3)),
    *[one for name in NETWORKS for one in _network_measures(name)],
    simple("objects", "objects", go_client.large_store),
    simple("rss-idle", "memory", measure.idle),
    simple("cpu-idle", "memory", measure.idle_cpu),
    simple("fsync", "memory", fsyncs.count),
    simple("filled", "memory", partial(go_client.filled_store, share=0.2)),
    simple("put-1", "small", closed(PUT, 1)),
    simple("put-50", "small", closed(PUT, 50)),
    simple("put-1000", "small", closed(PUT, 100, 10)),
    simple("put-latency", "small", partial(measure.paced, rate=OPEN_LOOP_RATE)),
    simple("get-lin-50", "small", closed(GET, 50)),
    simple("get-lin-1000", "small", closed(GET, 100, 10)),
    simple("get-ser-50", "small", closed(SERIALIZABLE, 50)),
    simple("get-ser-1000", "small", closed(SERIALIZABLE, 100, 10)),
    simple("mix-50", "small", closed(Keys.mix, 50)),
    simple("txn-50", "small", closed(one(Keys.txn), 50)),
    simple("range-1000", "small", closed(one(partial(Keys.range, count=1000)), 10)),
    simple("follower-put-50", "small", closed(PUT, 50, follower=True)),
    simple("follower-get-50", "small", closed(GET, 50, follower=True)),
    simple("watch-fanout", "small", streams.fan_out),
    simple("watch-full", "small", streams.full_rate),
    simple("lease-keepalive", "small", streams.keep_alives),
    simple("tls-put-50", "tls", closed(PUT, 50)),
    simple("tls-get-50", "tls", closed(GET, 50)),
    simple("value-64k", "values", closed(one(partial(Keys.put, value_bytes=MIB // 16)), 10, large=True)),
    simple("value-1m", "values", closed(one(partial(Keys.put, value_bytes=MIB)), 10, large=True)),
    simple("put-1m", "million", measure.counted),
    simple("size-1m", "million", measure.sizes),
    simple("count-1m", "million", measure.total),
    simple("watch-catchup", "million", streams.catch_up),
    simple("restart-1m", "million", measure.restart),
    simple("increment-50", "counter", counters.contended),
    simple("expiry", "expiry", counters.expiry),
    simple("failover", "failover", leader_change.killed),
    simple("h2load-put", "outside", partial(external.h2load, put=True)),
    simple("h2load-get", "outside", partial(external.h2load, put=False)),
    simple("check-perf-s", "outside", partial(external.check_perf, load="s")),
    simple("check-perf-m", "outside", partial(external.check_perf, load="m")),
    simple("check-perf-l", "outside", partial(external.check_perf, load="l")),
    simple("check-perf-xl", "outside", partial(external.check_perf, load="xl")),
    *[Measure(name, name, partial(tasks.ours, part), partial(tasks.peer, part)) for name, (part, _) in TASKS.items()],
    *[Measure(name, name, partial(topics.ours, part), partial(topics.peer, part)) for name, part in TOPICS.items()],
    *[simple(name, name, partial(batches.compare, consumers=consumers)) for name, consumers in BATCHES.items()],
    *[
        Measure(name, name, partial(workflows.ours, at_once), partial(workflows.peer, at_once))
        for name, at_once in WORKFLOWS.items()
    ],
]
MEASURES: Final = {one.name: one for one in _MEASURES}


def _go_rows(prefix: str, suffix: str = "") -> list[Row]:
    titles = {
        "put-1": "puts, 1 client",
        "put-50": "puts, 50 clients",
        "get-50": "linearizable gets, 50 clients",
        "kubernetes": "updates as Kubernetes makes them",
    }
    rates = [Row(f"{prefix}-{name}", what + suffix, f"{prefix}-{name}") for name, what in titles.items()]
    paced = f"{prefix}-put-paced"
    return [*rates, Row(paced, f"median of puts 10 ms apart{suffix}", paced, "p50_ms", "ms")]


def _network_rows(network: str) -> list[Row]:
    def row(name: str, what: str, metric: str = "rate", unit: str = "/s") -> Row:
        return Row(f"{network}-{name}", f"{what}, {NETWORKS[network][0]}", f"{network}-{name}", metric, unit)

    found = [row(f"{where}-{call}", f"median {call} at the {where}", "p50_ms", "ms") for call, where in PACED]
    if network in DELAYED:
        found += [
            row("put-50", "puts, 50 clients"),
            row("kubernetes", "updates as Kubernetes makes them"),
            row("value-1m", "puts of 1 MiB, 10 clients"),
        ]
    return found


def _task_rows(peer: str) -> list[Row]:
    row = partial(Row, peers=(peer,))
    prefix = f"tasks-{peer}"
    found = []
    for count in tasks.CONCURRENCIES:
        start = f"from submit to start, concurrency {count}"
        found += [
            row(f"{prefix}-submit-{count}", f"tasks submitted, {count} at a time", f"tasks-submit-{count}"),
            row(f"{prefix}-complete-{count}", f"tasks run, {count} at a time", f"tasks-complete-{count}"),
            row(f"{prefix}-start-{count}", f"median {start}", f"tasks-start-{count}", "p50_ms", "ms"),
            row(f"{prefix}-start-p99-{count}", f"p99 {start}", f"tasks-start-{count}", "p99_ms", "ms"),
        ]
    return found


def _delivery_rows(prefix: str, consumer: str, part: str, peer: str = "nats") -> list[Row]:
    row = partial(Row, measure=f"topics-{part}-wait", unit="ms", peers=(peer,))
    return [
        row(f"{prefix}-wait", f"median delivery to {consumer}", metric="p50_ms"),
        row(f"{prefix}-wait-p99", f"p99 of delivery to {consumer}", metric="p99_ms"),
    ]


def _topic_rows(prefix: str, peer: str) -> list[Row]:
    row = partial(Row, peers=(peer,))
    return [
        row(f"{prefix}-publish", "messages published", "topics-publish"),
        *_delivery_rows(prefix, "an ordered subscription", "ordered", peer),
        *[row(f"{prefix}-fan-{count}", f"fan-out to {count:,}", f"topics-fan-{count}") for count in FANS],
    ]


def _workflow_row(at_once: int) -> Row:
    what = f"workflows of {workflows.ROW_STEPS} steps, {at_once} at a time"
    return Row(f"workflows-{at_once}", what, f"workflows-{at_once}", peers=workflows.FASTEST_PEERS)


ROWS: Final = [
    *_go_rows("go"),
    *_go_rows("user", ", with TLS and users"),
    Row("go-big-reads", "p99 of a put beside big reads", "go-big-reads", "p99_ms", "ms"),
    Row("go-big-delete", "longest put in a big delete", "go-big-delete", "slowest_ms", "ms"),
    *[row for network in NETWORKS for row in _network_rows(network)],
    Row("put-1", "put, 1 client", "put-1"),
    Row("put-50", "put, 50 clients", "put-50"),
    Row("put-1000", "put, 100 connections x 10", "put-1000"),
    Row("put-1m", "put, 1,000,000 new keys, 100 x 10", "put-1m"),
    Row("get-lin-50", "get linearizable, 50 clients", "get-lin-50"),
    Row("get-lin-1000", "get linearizable, 100 x 10", "get-lin-1000"),
    Row("get-ser-50", "get serializable, 50 clients", "get-ser-50"),
    Row("get-ser-1000", "get serializable, 100 x 10", "get-ser-1000"),
    Row("mix-50", "mix, 20 % puts, 50 clients", "mix-50"),
    Row("txn-50", "txn (compare, put), 50 clients", "txn-50"),
    Row("range-1000", "ranges of 1,000 keys, 10 clients", "range-1000"),
    Row("count-1m", "count of a prefix of 1,000,000, 1 client", "count-1m"),
    Row("follower-put-50", "put through a follower, 50 clients", "follower-put-50"),
    Row("follower-get-50", "get linearizable through a follower", "follower-get-50"),
    Row("watch-fanout", "events to 1,000 watchers", "watch-fanout"),
    Row("watch-full", "events to 1 watcher at full put rate", "watch-full"),
    Row("watch-catchup", "events from 500,000 revisions back, for up to 10 s", "watch-catchup"),
    Row("lease-keepalive", "lease keep-alives, 50 clients", "lease-keepalive"),
    Row("tls-put-50", "TLS: put, 50 clients", "tls-put-50"),
    Row("tls-get-50", "TLS: get linearizable, 50 clients", "tls-get-50"),
    Row("value-64k", "put of 64 KiB, 10 clients", "value-64k"),
    Row("value-1m", "put of 1 MiB, 10 clients", "value-1m"),
    Row("cpu-put-1000", "CPU per put, 100 x 10, all members", "put-1000", "cpu_us", "us"),
    Row("put-latency", "p99 of puts at a fixed 2,000/s", "put-latency", "p99_ms", "ms"),
    Row("fsync", "syncs per put, 1 client, all members", "fsync", metric="syncs_per_put", unit=""),
    Row("h2load-put", "h2load: put of one key, 100 x 10", "h2load-put"),
    Row("h2load-get", "h2load: get of one key, 100 x 10", "h2load-get"),
    Row("failover", "write outage after `kill -9` of the leader", "failover", "gap_ms", "ms"),
    Row("cpu-idle", "CPU time of an idle member in a second", "cpu-idle", "cpu_ms", "ms"),
    Row("rss-idle", "memory of an empty member", "rss-idle", "rss_mb", "MiB"),
    Row("rss-200k", "memory of a member with 200,000 keys", "filled", "rss_mb", "MiB"),
    Row("restart-200k", "restart with 200,000 keys", "filled", "restart_s", "s"),
    Row("rss-1m", "memory of a member with 1,000,000 keys", "size-1m", "rss_mb", "MiB"),
    Row("rss-restart", "memory after a restart with 1,000,000 keys", "restart-1m", "rss_mb", "MiB"),
    Row("disk-1m", "disk of a member with 1,000,000 keys", "size-1m", "disk_mb", "MiB"),
    Row("restart-1m", "restart with 1,000,000 keys", "restart-1m", "restart_s", "s"),
    *_task_rows("celery"),
    Row("tasks-celery-prefetch", "tasks run, 1 at a time, prefetch 3", "tasks-prefetch", peers=("celery",)),
    *_task_rows("rq"),
    *_topic_rows("topics", "nats"),
    *_topic_rows("topics-etcd", "etcd"),
    Row(
        "topics-shared-publish", "messages published to a consumer group of 1", "topics-shared-publish", peers=("nats",)
    ),
    *_delivery_rows("topics-shared", "a consumer group of 1", "shared"),
    Row("topics-group-10", "messages through a consumer group of 10", "topics-group-10", peers=("nats",)),
    *_delivery_rows("topics-group", "a consumer group of 10", "group"),
    *_delivery_rows("topics-busy", "a busy consumer group of 10", "busy"),
    *[
        Row(name, f"members' CPU time for a group of {count}: batches of 100 / one by one", name, "cpu_ratio", "", ())
        for name, count in BATCHES.items()
    ],
    Row("topics-append", f"appends with an expected version, {WRITERS} writers", "topics-append", peers=("nats",)),
    *[_workflow_row(at_once) for at_once in workflows.AT_ONCE],
    Row("objects-update", "150,000 pods on one member: updates", "objects"),
    Row("objects-list", "150,000 pods: a full list", "objects", "list_s", "s"),
    Row("objects-memory", "150,000 pods: memory", "objects", "rss_mb", "MiB"),
    Row("objects-disk", "150,000 pods: disk", "objects", "disk_mb", "MiB"),
    Row("objects-restart", "150,000 pods: restart", "objects", "restart_s", "s"),
    Row("increment-50", "increments of one key, 50 clients; etcd: compare-and-swap", "increment-50"),
    Row("expiry-p99", "1,000,000 keys expire: p99 of puts / before", "expiry", "p99_ratio", "", peers=()),
    Row("expiry-rss", "1,000,000 keys expire: memory / before", "expiry", "rss_ratio", "", peers=()),
    Row("check-perf-s", "check perf s: slowest put", "check-perf-s", "slowest_ms", "ms"),
    Row("check-perf-m", "check perf m: slowest put", "check-perf-m", "slowest_ms", "ms"),
    Row("check-perf-l", "check perf l: puts of 8,000/s", "check-perf-l"),
    Row("check-perf-xl", "check perf xl: puts of 15,000/s", "check-perf-xl"),
]


def named(*names: str) -> list[Row]:
    rows = {row.name: row for row in ROWS}
    return [rows[name] for name in names]


PUBLISHED: Final = named(  # the table of the manual; the other rows run only if they are named
    *("go-put-1", "go-put-50", "user-put-50", "go-get-50", "go-kubernetes", "range-1000", "lease-keepalive"),
    *("rtt2-leader-put", "rtt2-leader-get", "rtt30-follower-put"),
    *("failover", "restart-200k", "rss-idle", "rss-200k"),
    *("tasks-celery-submit-1", "tasks-celery-complete-1", "tasks-celery-complete-20"),
    *("topics-publish", "topics-group-10", "topics-group-wait", "topics-busy-wait"),
    *(*BATCHES, "topics-append"),
    *("workflows-1", "workflows-50"),
)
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
        exact = {row.name for row in ROWS if row.name == wanted}
        found = exact or {row.name for row in ROWS if wanted and row.name.startswith(wanted)}
        if not found:
            raise ValueError(f"there is no row {wanted!r}; there are: {', '.join(row.name for row in ROWS)}")
        names |= found
    return [row for row in ROWS if row.name in names]
