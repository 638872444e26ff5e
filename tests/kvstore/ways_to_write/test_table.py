"""Every feature works through every entry point, on three real members with authentication.

A new feature adds a row to FEATURES, and a new entry point a column to ENTRY_POINTS. Each cell runs, unless
NOT_APPLICABLE says why it cannot. `python -m tests.kvstore.ways_to_write.test_table` prints the table.
"""

import asyncio
import json
from contextlib import ExitStack
from itertools import product

import pytest

from kvstore.client import SyncClient, errors, txn
from kvstore.client.errors import Compacted
from kvstore.tasks import App, NonRetryable, current, workflows
from tests.kvstore.tasks.workers import working
from tests.kvstore.ways_to_write.entry_points import (
    ANN,
    ENTRY_POINTS,
    REFUSALS,
    Backup,
    Blocking,
    Http,
    Kvctl,
    Site,
    encoded,
    numbers,
)
from tests.support.cluster import Cluster
from tests.support.waiting import until, wait_for

pytestmark = pytest.mark.slow


def ttl(entry, key):
    entry.write("put", key, "1", ttl=5000)
    entry.cross()
    assert 4800 < entry.site.root.ttl(key) < 5100


def kept_ttl(entry, key):
    entry.write("put", key, "1", ttl=5000)
    entry.cross()
    entry.write("put", key, "2", keep_ttl=True)
    assert entry.site.root.get(key).value == b"2"
    assert 4800 < entry.site.root.ttl(key) < 5100


def increment(entry, key):
    entry.write("increment", key, 2)
    entry.cross()
    entry.write("increment", key, 3)
    assert entry.site.root.get(key).value == b"5"


def append(entry, key):
    entry.append(key, "a", expected=0)
    entry.cross()
    with pytest.raises(REFUSALS, match="at version 1, not at the expected version 0"):
        entry.append(key, "x", expected=0)
    with pytest.raises(REFUSALS, match=r"(?i)permission"):
        entry.append(f"read-only/{key}", "x", expected=0)
    entry.append(key, "b", expected=1)
    assert [(event.number, event.value) for event in entry.site.root.read_stream(key)] == [(1, b"a"), (2, b"b")]


def idempotency_key(entry, key):
    entry.write_twice(key)
    assert entry.site.root.get(key).kvs[0].version == 1


def prefix_quota(entry, key):
    entry.site.root.set_prefix_quota(key, max_keys=1)
    entry.write("put", f"{key}1", "1")
    entry.cross()
    # A cluster that was restored from an etcd snapshot has to recount the keys under each quota.
    wait_for(lambda: any(one.used_keys for one in entry.site.root.quotas().prefixes if one.prefix == key.encode()))
    with pytest.raises(REFUSALS, match="may hold 1 keys"):
        entry.write("put", f"{key}2", "1")
    assert entry.site.root.get(key, prefix=True).count == 1


def permission(entry, key):
    entry.cross()
    with pytest.raises(REFUSALS, match=r"(?i)permission"):
        entry.write("put", f"read-only/{key}", "1", ttl=5000)
    assert entry.site.root.get(f"read-only/{key}").count == 0


def audit_record(entry, key):
    entry.write("put", key, "1", ttl=5000)
    entry.cross()
    last = list(entry.site.root.history(key))[-1]
    assert (last.user, last.event.ttl_user, last.event.kv.value) == ("ann", "ann", b"1")


def watch_event(entry, key):
    entry.write("put", key, "1")
    entry.cross()
    (stored,) = entry.site.root.get(key).kvs
    if type(entry) is Backup:  # no watch crosses the jump of a restore
        with pytest.raises(Compacted), entry.site.root.watch(key, start_revision=stored.mod_revision) as watch:
            watch.next(timeout=30)
        entry.write("put", key, "1")
        (stored,) = entry.site.root.get(key).kvs
    with entry.site.root.watch(key, start_revision=stored.mod_revision) as watch:
        assert [event.kv for event in watch.next(timeout=30).events] == [stored]
        entry.write("put", key, "2")
        (stored,) = entry.site.root.get(key).kvs
        while stored not in [event.kv for event in watch.next(timeout=30).events]:
            pass
    assert stored.value == b"2"


def work_until(state, entry, id_, app):
    """Run a worker on the run's own queue until the run is in this state, and return the run's `TaskInfo`."""

    async def reached():
        info = await app.handle(id_).info()
        return info.state == state and info

    async def work():
        app.endpoints = entry.site.url
        async with app, working(app, queues=[id_]):
            return await until(reached)

    return asyncio.run(work())


def count(key):
    current().increment(key)


def workflow(entry, key):
    """The entry point starts a run, and wakes it with a signal."""
    app = App(**ANN)
    id_ = f"run{next(numbers)}"

    @app.workflow(name="order", queue=id_)
    async def order():
        await workflows.step(count, key)
        return await workflows.wait_for("approved")

    entry.start(order, id_)
    assert work_until("delayed", entry, id_, app).progress == "signal approved"
    entry.cross()
    entry.signal(id_, "approved", [7])
    assert json.loads(work_until("done", entry, id_, app).result) == [7]
    assert entry.site.root.get(key).value == b"1"
    assert entry.site.root.tasks.journal(id_)[-1].user == "ann"


def workflow_resume(entry, key):
    """The entry point shows the journal of a failed run, and resumes the run from its failed step."""
    app = App(**ANN)
    id_ = f"run{next(numbers)}"
    errors_left = [NonRetryable("closed")]

    def ship():
        if errors_left:
            raise errors_left.pop()

    @app.workflow(name="order", queue=id_)
    async def order():
        await workflows.step(count, key)
        await workflows.step(ship)

    Blocking(entry.site, entry.folder).start(order, id_)
    work_until("failed", entry, id_, app)
    entry.cross()
    assert entry.resume(id_) == ["step", "step", "failed"]
    work_until("done", entry, id_, app)
    assert entry.site.root.get(key).value == b"1"
    assert [(one.kind, one.user) for one in entry.site.root.tasks.journal(id_)[3:]] == [("resume", "ann"), ("step", "")]


ON_KEYS = (ttl, kept_ttl, increment, append, idempotency_key, prefix_quota, permission, audit_record, watch_event)
FEATURES = {one.__name__: one for one in (*ON_KEYS, workflow, workflow_resume)}
NOT_APPLICABLE = {
    ("increment", "web UI"): "the editor saves whole values",
    **dict.fromkeys(
        product(["append"], ["web UI", "history restore", "export and import", "mirror"]),
        "it writes the keys that it is given, and numbers no events",
    ),
    ("idempotency_key", "history restore"): "it takes no key, since a repeat finds no difference to write",
    ("idempotency_key", "export and import"): "it makes many writes, and a repeat skips equal values",
    ("idempotency_key", "mirror"): "it makes many writes, and resumes from a revision",
    ("idempotency_key", "etcd snapshot"): "etcd's format has no receipts",
    ("audit_record", "etcd snapshot"): "etcd's format has no authors",
    ("workflow", "web UI"): "it shows, signals, cancels and resumes runs, but submits no tasks",
    **dict.fromkeys(
        product(["workflow_resume"], ["app.transaction", "task completion", "group done", "ordered done"]),
        "retrying a task is no operation of a transaction",
    ),
    **dict.fromkeys(
        product(["workflow", "workflow_resume"], ["history restore", "export and import", "mirror", "etcd snapshot"]),
        "it copies keys, and a run is not made of keys",
    ),
}
CELLS = [cell for cell in product(FEATURES, ENTRY_POINTS) if cell not in NOT_APPLICABLE]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        site = Site(Cluster(3, tmp_path_factory.mktemp("crossings")), stack)
        with SyncClient(site.url, timeout=30) as client:
            for name in ("root", "ann"):
                client.auth.user_add(name, "pw")
                client.auth.role_add(name)
                client.auth.user_grant_role(name, name)
            for kind, prefix in (("read", ""), ("readwrite", "ann/"), ("readwrite", "kvstore/")):
                client.auth.role_grant_permission("ann", kind, prefix, prefix=True)
            client.auth.enable()
        yield site


@pytest.mark.parametrize(
    ("feature", "entry_point"),
    CELLS,
)
def test_feature_works_through_entry_point(site, tmp_path, feature, entry_point):
    with ENTRY_POINTS[entry_point](site, tmp_path) as entry:
        FEATURES[feature](entry, f"ann/{next(numbers)}/key")


def test_kvctl_appends_to_and_reads_a_stream(site):
    assert site.kvctl("stream", "append", "ann/stream", "a", "b", "--expected=0") == "2\n"
    assert site.kvctl("stream", "append", "ann/stream", stdin="c") == "3\n"
    assert site.kvctl("stream", "read", "ann/stream", "--after=1") == "2\tb\n3\tc\n"
    event = json.loads(site.kvctl("stream", "read", "ann/stream", "--limit=1", "-w", "json"))
    assert (event["number"], event["value"]) == (1, encoded("a"))


def test_idempotency_key_is_recognized_across_different_clients(site, tmp_path):
    http = Http(site, tmp_path)
    for entry in (Kvctl(site, tmp_path), Blocking(site, tmp_path), http):
        entry.write("increment", "ann/once/count", 1, idempotency_key="count")
        entry.write("put", "ann/once/ttl", "1", ttl=500, idempotency_key="ttl")
    http.post("keys/increment", {"key": encoded("ann/once/count")}, "count")
    http.post("keys/txn", {"success": [{"request_put": {"key": encoded("ann/once/txn")}}]}, "txn")
    with SyncClient(site.url, **ANN) as client:
        client.txn(then=[txn.put("ann/once/txn")], idempotency_key="txn")
        with pytest.raises(errors.IdempotencyKeyReused):
            client.increment("ann/once/count", 2, idempotency_key="count")
    assert [kv.version for kv in site.root.get("ann/once/", prefix=True).kvs] == [1, 1, 1]


@pytest.mark.parametrize("field", [{"ttl_ms": 5}, {"ttlMs": "5"}, {"keep_ttl": True}, {"idempotency_key": "k"}])
def test_http_route_rejects_fields_that_it_does_not_support(site, tmp_path, field):
    put = {"key": encoded("ann/refused"), **field}
    wanted = {"success": [{"request_put": put}]}
    for route, body in {"kv/put": put, "kv/txn": wanted, "tasks/submit": {"tasks": [{}], "txn": wanted}}.items():
        with pytest.raises(RuntimeError, match=f"cannot have {next(iter(field))}"):
            Http(site, tmp_path).post(route, body)
    assert not site.root.get("ann/refused").kvs


if __name__ == "__main__":
    print(" " * 18, *FEATURES)
    for name in ENTRY_POINTS:
        print(name.ljust(18), *[("x" if (one, name) in CELLS else "-").center(len(one)) for one in FEATURES])
    print(f"{len(CELLS)} cells run, and {len(NOT_APPLICABLE)} do not apply:")
    for cell, reason in NOT_APPLICABLE.items():
        print(f"  {', '.join(cell)}: {reason}")
