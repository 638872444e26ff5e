"""Fuzzes seeks, deferred keys, gaps, lost workers and staged groups together, in orders that no leader would choose.

Apply must never raise, its counts must match its rows, and a member that keeps restarting must reach the same state.
"""

import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from kvstore.common import levels
from kvstore.errors import KvError
from kvstore.pb.command_pb2 import FeatureLevel, LeaseRevoke
from kvstore.pb.rpc_pb2 import LeaseGrantRequest
from kvstore.pb.tasks_pb2 import Delivery, Task, TaskCommand, TaskSubmitRequest
from kvstore.queues.services.tasks.write_requests import prepare_submit
from kvstore.queues.state.tasks.commands import clearing
from kvstore.queues.state.tasks.reads import list_tasks
from tests.kvstore.queues.state.task_support import MAIL, WORKER, Cluster, ack, put
from tests.kvstore.store.state.support import State, entry, state_hash
from tests.support.seed import tiered

IDS = [*"abcdef", "mail/1/2.0"]


def submission(rng: Random) -> TaskSubmitRequest:
    while True:
        tasks = [Task(id=id_, queue="q", keep_ms=rng.choice([0, 1])) for id_ in rng.sample(IDS, rng.randrange(4))]
        request = TaskSubmitRequest(tasks=tasks, txn=put(b"k") if rng.random() < 0.2 else None)
        if rng.random() < 0.7:
            request.part.group, request.part.offset = rng.choice("xy"), rng.choice([0, 1, 2, 3])
        if tasks and not request.part.offset and rng.random() < 0.7:
            request.tasks[0].waits_for = rng.choice([1, 2, 3])
            for task in request.tasks[1:]:
                task.then = tasks[0].id
        try:
            prepare_submit(128, request)
        except KvError:
            continue
        return request


def subscription_commands(cluster: Cluster, rng: Random, ids: list[str]) -> Iterator[dict]:
    wanted = {"name": "mail", "key": b"k", "retries": rng.randrange(3), "is_ordered": rng.random() < 0.1}
    source = cluster.state.applier.queues.ledger.subscriptions.get(MAIL)
    if source is None or rng.random() < 0.3:
        yield {"set_subscription": {"subscription": wanted, "from_revision": rng.choice([None, 0, 5])}}
    if source is None:
        return
    if rng.random() < (0.5 if source.is_ordered else 0.05):
        yield {"delete_subscription": {"name": "mail"}}
    first = source.place.revision + 1
    changes = [{"place": {"revision": first + at}, "order": b"k" * rng.randrange(4)} for at in range(rng.randrange(6))]
    place = {"revision": first + len(changes)}
    feed = {"queue": MAIL, "id": source.id, "after": source.place, "place": place, "deferrals": source.deferrals}
    yield {"feed": feed | {"changes": changes}}
    yield {"feed": feed | {"changes": changes, "deferred": {"keys": [{"order": b"k", "place": source.place}]}}}
    check = {"queue": MAIL, "id": source.id, "gaps": source.gaps, "pruned": rng.sample(ids, len(ids) // 4)}
    span = {"after": source.place, "before_revision": first + 1}
    gap = {"first_revision": 1, "last_revision": first}
    yield {"checked": {"checks": [check | {"checked": span, "gap": rng.choice([None, gap])}]}}
    yield {"add_dead_letter": {"name": "mail", "id": source.id, "place": {"revision": rng.choice([2, 3])}}}


def commands(cluster: Cluster, rng: Random) -> Iterator[dict]:
    store = cluster.state.store
    ledger = cluster.state.applier.queues.ledger
    ids = [row[2:].decode() for row, _ in store.scan(b"qi", b"qj").rows(60)] or IDS
    timers = [row[1:] for row, _ in store.scan(b"qt", b"qu").rows(60)]
    yield from subscription_commands(cluster, rng, ids)
    yield from [{"submit": submission(rng)} for _ in range(2)]
    yield {rng.choice(["cancel", "retry"]): {"id": rng.choice(ids)}}
    yield {"due": {"timers": rng.sample(timers, len(timers)), "queues": sorted(ledger.queues)}}
    yield {"due": {"early": timers}}
    yield {"copy": {"copies": [{"id": id_, "change": bytes(rng.choice([0, 10, 9000]))} for id_ in ids]}}
    work = {"worker": WORKER, "queues": ["q", MAIL], "capacity": rng.randrange(6), "reports_starts": rng.random() < 0.8}
    yield {"work": work}
    if ledger.running:
        held = ledger.running[rng.choice(sorted(ledger.running))]
        attempt = {"id": held.task_id, "token": held.number}
        yield {"complete": attempt}
        yield {"fail": attempt | {"is_released": rng.random() < 0.3, "delay_ms": rng.choice([None, 0, 10**5])}}
        yield {"work": {"starting": [held.number], "is_beat": True}}


def requests(cluster: Cluster, rng: Random) -> list:
    if rng.random() < 0.05:
        return [LeaseRevoke(ids=[WORKER]), LeaseGrantRequest(ID=WORKER, TTL=10)]
    if rng.random() < 0.05:
        return [ack(*cluster.state.applier.queues.ledger.running.values())]
    return [TaskCommand(**one) for one in rng.choices(list(commands(cluster, rng)), k=rng.choice([1, 1, 3]))]


def check_counts(cluster: Cluster) -> None:
    counted: Counter[tuple[str, str]] = Counter()
    for _, value in cluster.state.store.scan(b"qd", b"qe").rest():
        one = Delivery.FromString(value)
        kind = "running" if one.holder else "behind" if one.is_behind else "delayed" if one.due_time else "waiting"
        counted[one.queue, kind] += 1
    stored: Counter[tuple[str, str]] = Counter()
    for name, queue in cluster.state.applier.queues.ledger.queues.items():
        stored.update({(name, kind): getattr(queue.row, kind) for kind in ("behind", "delayed", "waiting")})
        stored[name, "running"] = queue.running
    assert counted == stored


async def drain(cluster: Cluster) -> None:
    """Cancel everything, and let every timer fire."""
    await cluster.ask(delete_subscription={"name": "mail"})
    for _ in range(50):
        for one in list_tasks(cluster.state.store, "", 1000):
            await cluster.ask(cancel={"id": one.task.id})
        await cluster.state.apply(LeaseRevoke(ids=[WORKER]))
        await cluster.wait(1e6)
        if len(cluster.state.store.scan(b"q", b"r").rows(2)) == 1:
            return


@pytest.mark.slow
@pytest.mark.parametrize("seed", tiered(range(int(os.environ.get("WILD", "2")))))
async def test_members_agree_under_random_commands_and_no_rows_leak(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(clearing, "STEP_MAX", 3)
    rng = Random(seed)
    cluster = Cluster(tmp_path / "a")
    restarted = State(tmp_path / "b")
    state = cluster.state
    wanted = [FeatureLevel(level=levels.NEWEST), LeaseGrantRequest(ID=WORKER, TTL=10)]
    for index in range(1, 800):
        state.time += rng.choice([1] * 20 + [10**9] * 5 + [10**11])
        entries = [entry(index, 10 * index, wanted, time=state.time)]
        await state.feed(entries)
        await restarted.feed(entries)
        restarted.applier.queues.ledger.load()
        check_counts(cluster)
        wanted = requests(cluster, rng)
    assert state_hash(state.store) == state_hash(restarted.store)
    state.sequence = 10**6
    await drain(cluster)
    assert ([row for row, _ in state.store.scan(b"q", b"r").rest()], state.store.task_bytes) == ([b"qn"], 0)
    state.close()
    restarted.close()
