"""Checks the ledger's invariants, and that a restarted ledger decides the same, so that caches never affect results."""

from dataclasses import dataclass, field
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvstore.pb.tasks_pb2 import Delivery
from kvstore.queues.state.tasks.ledger import queue_state
from kvstore.queues.state.tasks.ledger.assignment import Ledger
from kvstore.queues.state.tasks.ledger.bulk import enqueue_new
from kvstore.queues.state.tasks.ledger.ordering import enqueue_in_order, pass_to_successor
from kvstore.queues.state.tasks.ledger.workers import register_worker, remove_worker
from kvstore.queues.state.tasks.timer_rows import DELIVERY, SECOND, timer_time
from tests.support.seed import tries_all


class Rows(dict[bytes, bytes]):
    """An in-memory row store for the ledger."""

    def put(self, row: bytes, value: bytes | None) -> None:
        if value is None:
            self.pop(row, None)
        else:
            self[row] = value

    def put_indexes(self, prefixes: tuple[bytes, ...], suffix: bytes, value: bytes | None) -> None:
        for prefix in prefixes:
            self.put(prefix + suffix, value)

    def drop(self, row: bytes) -> None:
        del self[row]  # fails if the row does not exist

    def scan(self, low: bytes, high: bytes, count: int) -> list[tuple[bytes, bytes]]:
        return [(row, self[row]) for row in sorted(self) if low <= row < high][:count]


@dataclass
class Member:
    """A ledger with its rows. If `restarts` is set, the ledger is reloaded from the rows before each request."""

    restarts: bool
    rows: Rows = field(default_factory=Rows)
    assigned: list[tuple[int, str, int]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.ledger = Ledger(self.rows)

    def begin(self) -> Ledger:
        if self.restarts:
            self.ledger = Ledger(self.rows)
        return self.ledger

    def end(self, now: int) -> None:
        self.ledger.assign_waiting(now)
        self.ledger.flush()
        self.assigned += [(one.number, one.task_id, one.holder) for one in self.ledger.assigned]
        self.ledger.assigned = []


QUEUES = st.sampled_from(["a", "b", "c"])
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("offer"), QUEUES, st.integers(0, 3), st.integers(0, 3), st.sampled_from([b"", b"x", b"y"])),
        st.tuples(st.just("join"), st.integers(1, 4), st.sets(QUEUES, min_size=1), st.integers(0, 3)),
        st.tuples(st.just("leave"), st.integers(1, 4)),
        st.tuples(st.just("settle"), st.integers(0, 9), st.booleans()),
        st.tuples(st.just("withdraw"), st.integers(0, 60)),
        st.tuples(st.just("limit"), QUEUES, st.booleans(), st.integers(0, 2), st.sampled_from([0, 0, 0.5, 3])),
        st.tuples(st.just("wait"), st.integers(0, 3)),
    ),
    max_size=60,
)


def go_on(ledger: Ledger, gone: Delivery, now: int) -> None:
    """Offer the next delivery with the ordering key of `gone`. Every third item is withdrawn, as if cancelled."""
    following = pass_to_successor(ledger, gone) if gone.order else None
    while following is not None and int(following.task_id[1:]) % 3 == 0:
        ledger.withdraw(following)
        following = pass_to_successor(ledger, following)
    if following is not None:
        ledger.enqueue(following, now)


def carry_out(ledger: Ledger, step: tuple, now: int, number: int) -> None:
    """Apply one generated step to the ledger."""
    kind = step[0]
    if kind == "offer":
        delivery = Delivery(
            queue=step[1], task_id=f"i{number}", priority=step[2], due_time=now + (step[3] - 1) * SECOND
        )
        delivery.order = step[4] and step[1].encode() + step[4]
        if delivery.order:
            enqueue_in_order(ledger, delivery, now)
        else:
            ledger.enqueue(delivery, now)
    elif kind == "join":
        register_worker(ledger, step[1], sorted(step[2]), step[3])
    elif kind == "leave" and step[1] in ledger.workers:
        for delivery in remove_worker(ledger, step[1]):
            delivery.due_time = 0
            ledger.enqueue(delivery, now)
    elif kind == "settle" and ledger.running:
        tokens = sorted(ledger.running)
        delivery = ledger.unassign(tokens[step[1] % len(tokens)])
        if step[2]:
            delivery.due_time = now + SECOND
            ledger.enqueue(delivery, now)
        else:
            go_on(ledger, delivery, now)
    elif kind == "withdraw":
        found = ledger.find(f"i{step[1]}")
        if found is not None and not found.holder and not found.is_behind:
            ledger.withdraw(found)
            go_on(ledger, found, now)
    elif kind == "limit":
        row = ledger.edit_queue(step[1])
        row.paused, row.concurrency, row.rate = step[2] and step[3] == 0, step[3], step[4]


def pass_time(member: Member, now: int) -> None:
    """Fire the timers that are due, as the leader's clock would."""
    ledger = member.begin()
    for row, value in member.rows.scan(b"t", b"u", 1000):
        if timer_time(row) <= now:
            member.rows.drop(row)
            assert value[:1] == DELIVERY
            ledger.enqueue_delayed(row, value[1:].decode(), now)
    for name in sorted(ledger.queues):
        ledger.edit_queue(name)
    member.end(now)


def check(member: Member, now: int) -> None:
    """Check that no assignable delivery waits, that ordering keys hold, and that the counters match the rows."""
    ledger = member.ledger
    deliveries = [Delivery.FromString(value) for row, value in member.rows.items() if row[:1] == b"d"]
    for name, queue in ledger.queues.items():
        behind = [one for one in deliveries if one.queue == name and one.is_behind]
        assert queue.row.behind == len(behind)
        waiting = [one for one in deliveries if one.queue == name and not (one.holder or one.due_time or one.is_behind)]
        assert queue.row.waiting == len(waiting)
        delayed = [
            one for one in deliveries if one.queue == name and one.due_time and not (one.holder or one.is_behind)
        ]
        assert queue.row.delayed == len(delayed)
        assert queue.running == len([one for one in deliveries if one.queue == name and one.holder])
        free = [one for one in ledger.workers.values() if name in one.queues and one.has_room]
        assert not (waiting and free and queue.is_open(now)), (name, waiting, free)
    turns = sorted([one.order for one in deliveries if one.order and not one.is_behind])
    assert turns == sorted({one.order for one in deliveries if one.order}), "of each order, it is the turn of one"
    for holder in ledger.workers.values():
        assert sorted(holder.attempts) == sorted([one.number for one in deliveries if one.holder == holder.id])


@pytest.mark.parametrize("window", [1, 3, 256])
def test_restarted_ledger_makes_the_same_assignments(monkeypatch: pytest.MonkeyPatch, window: int) -> None:
    monkeypatch.setattr(queue_state, "WINDOW", window)

    @settings(max_examples=150 if tries_all() else 60, deadline=None)
    @given(STEPS)
    def run(steps: list[tuple]) -> None:
        members = [Member(restarts=False), Member(restarts=True)]
        now = 10 * SECOND
        for number, step in enumerate(steps):
            now += step[1] * SECOND if step[0] == "wait" else 1
            for member in members:
                if step[0] == "wait":
                    pass_time(member, now)
                else:
                    carry_out(member.begin(), step, now, number)
                    member.end(now)
                check(member, now)
            assert members[0].assigned == members[1].assigned
            assert members[0].rows == members[1].rows

    run()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_offering_items_in_a_batch_equals_offering_them_one_by_one(seed: int) -> None:
    """Members of earlier versions offer items one by one, and all members must store the same bytes."""
    random = Random(seed)
    now = 10 * SECOND
    together = Member(restarts=False)
    each = Member(restarts=seed % 2 == 0)
    for step in range(150):
        now += random.choice([1, SECOND])
        worker = random.choice([1, 2, 2**62, -7])
        capacity = random.randrange(20)
        reports_starts = random.random() < 0.5
        limit = ("limit", "a", random.random() < 0.1, random.choice([0] * 8 + [3]), random.choice([0] * 8 + [2]))
        starts = random.choice([2, 1000, 1000])
        held = random.choice([5, 1000, 1000])
        items = [f"é{step}.{at}" for at in range(random.randrange(16))]
        run_timeout_ms = random.choice([0, 500])
        settled = random.choice([0, 5, 100])
        for member in (together, each):
            ledger = member.begin()
            ledger.starts_left, ledger.running_max = starts, held
            register_worker(ledger, worker, ["a"], capacity)
            ledger.workers[worker].row.reports_starts = reports_starts
            carry_out(ledger, limit, now, step)
            for token in sorted(ledger.running)[:settled]:
                ledger.unassign(token)
            ledger.assign_waiting(now)
            if member is together:
                enqueue_new(ledger, "a", items, run_timeout_ms, now)
            else:
                for item in items:
                    ledger.enqueue(Delivery(queue="a", task_id=item, run_timeout_ms=run_timeout_ms), now)
            member.end(now)
        assert (together.rows, together.assigned) == (each.rows, each.assigned)
        assert together.ledger.running == each.ledger.running


def test_deliveries_are_assigned_by_priority_then_by_age() -> None:
    member = Member(restarts=False)
    for number, priority in enumerate([0, 5, 0, 255, 5]):
        member.ledger.enqueue(Delivery(queue="q", task_id=f"i{number}", priority=priority), 1)
    register_worker(member.ledger, 1, ["q"], 5)
    member.end(1)
    assert [item for _, item, _ in member.assigned] == ["i3", "i1", "i4", "i0", "i2"]


def test_assignment_is_round_robin_over_workers_and_queues() -> None:
    member = Member(restarts=False)
    for holder in (1, 2, 3):
        register_worker(member.ledger, holder, ["a", "b"], 2)
    for number in range(6):
        member.ledger.enqueue(Delivery(queue="a", task_id=f"a{number}"), 1)
    member.end(1)
    assert [holder for _, _, holder in member.assigned] == [1, 2, 3, 1, 2, 3]
    for number in range(3):
        member.ledger.enqueue(Delivery(queue="a", task_id=f"x{number}"), 1)
        member.ledger.enqueue(Delivery(queue="b", task_id=f"y{number}"), 1)
    member.assigned.clear()
    for token in sorted(member.ledger.running)[:4]:
        member.ledger.unassign(token)
        member.end(1)
    assert [item[0] for _, item, _ in member.assigned] == ["y", "x", "y", "x"]


def test_deliveries_with_one_ordering_key_stay_in_order_through_retries() -> None:
    member = Member(restarts=False)
    register_worker(member.ledger, 1, ["q"], 10)
    for number in range(3):
        enqueue_in_order(member.ledger, Delivery(queue="q", task_id=f"i{number}", order=b"ann"), 1)
        member.end(1)
    for _ in range(2):
        assert [item for _, item, _ in member.assigned] == ["i0"]
        (token,) = member.ledger.running
        member.assigned.clear()
        member.ledger.enqueue(member.ledger.unassign(token), 1)  # retry the first delivery while the others wait
        member.end(1)
    for expected in ("i0", "i1", "i2"):
        (token,) = member.ledger.running
        delivery = member.ledger.unassign(token)
        assert delivery.task_id == expected
        go_on(member.ledger, delivery, 1)
        member.end(1)
    remove_worker(member.ledger, 1)
    member.end(1)
    assert set(member.rows) == {b"n"}, "nothing is left"


def test_rate_limit_allows_a_burst_and_then_spaces_out_starts() -> None:
    member = Member(restarts=False)
    member.ledger.edit_queue("q").rate = 4
    register_worker(member.ledger, 1, ["q"], 100)
    for number in range(20):
        member.ledger.enqueue(Delivery(queue="q", task_id=f"i{number}"), SECOND)
    member.end(SECOND)
    assert len(member.assigned) == 4
    for quarter in range(1, 9):
        member.ledger.edit_queue("q")
        member.end(SECOND + quarter * SECOND // 4)
        assert len(member.assigned) == 4 + quarter
