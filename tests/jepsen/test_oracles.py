"""Tests the workload and election checkers with valid and invalid example histories."""

from typing import Any

import pytest

from kvstore.pb import kv_pb2, rpc_pb2
from raft.storage.dump import LogImage
from raft.types import HardState
from tests.jepsen.checker_support import assert_complaint, call
from tests.jepsen.checkers import resources
from tests.jepsen.checkers.counter import check_counter
from tests.jepsen.checkers.increments import check_increments
from tests.jepsen.checkers.lease import SECOND, check_lease
from tests.jepsen.checkers.lock import check_bare, check_exclusion, check_fenced, lost_bare
from tests.jepsen.checkers.queue import check_queue
from tests.jepsen.checkers.reads import check_reads
from tests.jepsen.checkers.resources import Use, compare
from tests.jepsen.checkers.ttl import check_ttl
from tests.jepsen.checkers.votes import Voter, check_votes
from tests.jepsen.checkers.watch import check_watch, request_of, response_of
from tests.jepsen.record import NEVER, Call
from tests.support.consistency.checkers import Truth

# Counters


def add(amount: int, total: int, begin: int, end: int, kind: str = "ok") -> Call:
    return call("increment", "c", amount, begin, end, kind, total)


def count(value: int, begin: int, end: int) -> Call:
    return call("read", "c", None, begin, end, "ok", value)


@pytest.mark.parametrize(
    ("found", "why"),
    [
        ([add(2, 2, 0, 1), add(3, 5, 2, 3), count(5, 4, 5)], ""),
        ([add(2, 2, 0, 9), count(0, 1, 2), count(2, 3, 4)], ""),
        ([add(2, 2, 0, 0, "info"), count(0, 1, 2), count(2, 3, 4), count(2, 5, 6)], ""),
        ([add(2, 2, 0, 1), count(0, 2, 3)], "not in 2..2"),  # a lost increment
        ([add(2, 2, 0, 1, "fail"), count(2, 2, 3)], "not in 0..0"),  # a failed increment is applied
        ([count(2, 0, 1), add(2, 2, 2, 3)], "not in 0..0"),  # an increment is visible before it was sent
        ([add(2, 2, 0, 1), count(4, 2, 3)], "not in 2..2"),  # an increment is applied twice
        ([add(2, 2, 0, 9), count(2, 1, 2), count(0, 3, 4)], "had been told before"),
        ([add(2, 2, 0, 9), add(3, 3, 0, 9)], "two additions to 0"),
    ],
)
def test_counter_checker_detects_lost_duplicated_and_stale_increments(found: list[Call], why: str) -> None:
    assert_complaint(check_counter(found), why)


# Queues


def put(element: int, revision: int, begin: int, end: int, kind: str = "ok") -> Call:
    return call("enqueue", "q", element, begin, end, kind, revision=revision)


def take(element: int, created: int, revision: int, begin: int, end: int, kind: str = "ok") -> Call:
    return call("dequeue", "q", [element, created], begin, end, kind, revision=revision)


def peek(seen: list[int], begin: int, end: int) -> Call:
    return call("peek", "q", None, begin, end, "ok", seen)


@pytest.mark.parametrize(
    ("found", "why"),
    [
        ([put(1, 2, 0, 1), put(2, 3, 2, 3), peek([1, 2], 4, 5), take(1, 2, 4, 6, 7), take(2, 3, 5, 8, 9)], ""),
        ([put(1, 2, 0, 1), put(2, 3, 2, 3), take(1, 2, 4, 4, 7), peek([2, 3], 5, 6), take(2, 3, 5, 8, 9)], ""),
        ([put(1, 2, 0, 1), put(2, 3, 0, 1), take(1, 2, 0, 2, 0, "info"), take(2, 3, 4, 3, 4)], ""),
        ([put(1, 0, 0, 0, "info"), put(2, 3, 0, 1), take(1, 2, 4, 3, 4), take(2, 3, 5, 5, 6)], ""),
        ([put(1, 2, 0, 1), put(2, 3, 0, 1), take(2, 3, 4, 3, 4)], "is lost"),
        ([put(1, 2, 0, 1), take(1, 2, 4, 3, 4), take(1, 2, 5, 5, 6)], "taken twice"),
        ([put(1, 2, 0, 1, "fail"), take(1, 2, 4, 3, 4)], "its put"),
        ([take(1, 2, 4, 3, 4)], "its put: None"),
        ([put(1, 2, 0, 1), put(2, 3, 2, 3), peek([2, 3], 4, 5), take(1, 2, 4, 6, 7), take(2, 3, 5, 8, 9)], "was there"),
        ([put(1, 2, 0, 1), peek([], 2, 3), take(1, 2, 3, 4, 5)], "was there"),
        ([], "nothing was taken"),
    ],
)
def test_queue_checker_detects_lost_duplicated_and_reordered_elements(found: list[Call], why: str) -> None:
    assert_complaint(check_queue(found), why)


# Leases, each with a TTL of 2 s and one key


def lease(f: str, begin: float, end: float, value: Any = None, kind: str = "ok") -> Call:
    key = "k" if f in ("bind", "read") else "1"
    asked = {"grant": 2, "bind": "1"}.get(f)
    end = end if kind == "ok" else NEVER / SECOND
    return Call(0, f, key, asked, int(begin * SECOND), kind, value, int(end * SECOND))


HELD = [lease("grant", 0, 0.1, 2), lease("bind", 0.2, 0.3, "1")]


@pytest.mark.parametrize(
    ("found", "why"),
    [
        ([*HELD, lease("read", 1, 1.1, "1"), lease("read", 1.9, 2, None)], ""),
        ([*HELD, lease("keepalive", 1, 1.1, 2), lease("read", 2.5, 2.6, "1"), lease("read", 3.2, 3.3, None)], ""),
        ([*HELD, lease("revoke", 1, 1.1), lease("read", 1.2, 1.3, None), lease("keepalive", 1.4, 1.5, 0)], ""),
        ([*HELD, lease("revoke", 1, 0, None, "info"), lease("read", 1.2, 1.3, None)], ""),
        ([lease("grant", 0, 0.1, 2), lease("bind", 0.2, 0, None, "info"), lease("read", 1, 1.1, None)], ""),
        ([*HELD, lease("read", 1, 1.1, None)], "gone too early"),
        ([*HELD, lease("keepalive", 1, 1.1, 2), lease("read", 2.5, 2.6, None)], "gone too early"),
        ([*HELD, lease("keepalive", 1, 1.1, 2), lease("keepalive", 2.5, 2.6, 0)], "gone too early"),
        ([*HELD, lease("revoke", 1, 1.1), lease("keepalive", 1.4, 1.5, 2)], "there again"),
        ([*HELD, lease("read", 2.1, 2.2, None), lease("read", 2.3, 2.4, "1")], "there again"),
        ([*HELD, lease("keepalive", 1, 1.1, 3)], "promised 3 s"),
    ],
)
def test_lease_checker_detects_early_expiry_revival_and_excess_ttl(found: list[Call], why: str) -> None:
    assert_complaint(check_lease(found, None), why)


def test_lease_checker_allows_earlier_expiry_under_a_fast_clock() -> None:
    found = [*HELD, lease("read", 1.4, 1.5, None)]
    assert_complaint(check_lease(found, None), "gone too early")
    assert_complaint(check_lease(found, None, fastest=1.5), "")
    assert_complaint(check_lease([*HELD, lease("read", 1.2, 1.3, None)], None, fastest=1.5), "gone too early")


def event(revision: int, key: str, value: str = "", created: int = 0, version: int = 0) -> kv_pb2.Event:
    kv = kv_pb2.KeyValue(
        key=key.encode(), value=value.encode(), mod_revision=revision, create_revision=created, version=version
    )
    return kv_pb2.Event(type="PUT" if value else "DELETE", kv=kv)


def test_lease_checker_requires_all_keys_to_be_deleted_in_one_revision() -> None:
    found = [*HELD, Call(0, "bind", "l", "1", SECOND, "ok", "1", SECOND + 1)]
    puts = [event(2, "k", "1", 2, 1), event(3, "l", "1", 3, 1)]
    assert_complaint(check_lease(found, Truth([*puts, event(4, "k"), event(4, "l")])), "")
    assert_complaint(check_lease(found, Truth([*puts, event(4, "k"), event(5, "l")])), "in the revisions [4, 5]")


# Watches. The true history, by revision: 2 puts k=1, 3 puts k=2, 4 deletes k, and 5 puts l=3.

EVENTS = [event(2, "k", "1", 2, 1), event(3, "k", "2", 2, 2), event(4, "k"), event(5, "l", "3", 5, 1)]
K = b"k"
Z = b"z"


def response(revision: int, *events: kv_pb2.Event, **more: Any) -> rpc_pb2.WatchResponse:
    found = rpc_pb2.WatchResponse(events=events, **more)
    found.header.revision = revision
    return found


def with_previous(one: kv_pb2.Event, other: kv_pb2.Event) -> kv_pb2.Event:
    copy = kv_pb2.Event()
    copy.CopyFrom(one)
    copy.prev_kv.CopyFrom(other.kv)
    return copy


CREATED = response(5, created=True)
ONE, TWO, GONE, LAST = EVENTS
FILTERED = {"filters": [rpc_pb2.WatchCreateRequest.NODELETE]}


@pytest.mark.parametrize(
    ("more", "responses", "compacted", "why"),
    [
        ({}, [response(5, ONE, TWO), response(5, GONE, LAST)], 0, ""),
        (
            {"start_revision": 3},
            [response(3, TWO), response(4), response(5, GONE, LAST)],
            0,
            "after 4",
        ),  # the progress notification came before its event
        ({"start_revision": 3}, [response(3, TWO), response(4, GONE), response(4), response(5, LAST)], 0, ""),
        (FILTERED, [response(5, ONE, TWO, LAST)], 0, ""),
        (FILTERED, [response(5, ONE, TWO, GONE, LAST)], 0, "the truth is"),
        # An event outside the watched range
        ({"range_end": b""}, [response(5, ONE, TWO, GONE, LAST)], 0, "the truth is"),
        ({}, [response(5, ONE, GONE, LAST)], 0, "the truth is"),  # an event is missing
        ({}, [response(5, TWO, GONE, LAST)], 0, "the truth is"),  # the first event is missing
        ({}, [response(5, ONE, TWO), response(5, TWO, GONE, LAST)], 0, "after 3"),  # an event is duplicated
        ({}, [response(5, TWO, ONE, GONE, LAST)], 0, "the truth is"),  # the events are out of order
        ({"prev_kv": True}, [response(5, ONE, with_previous(TWO, ONE))], 0, ""),
        ({"prev_kv": True}, [response(5, ONE, TWO)], 0, "the truth is"),
        ({"prev_kv": True}, [response(5, ONE, TWO)], 3, ""),
        ({"prev_kv": True}, [response(5, ONE, with_previous(TWO, LAST))], 0, "the truth is"),
        ({"fragment": True}, [response(5, ONE, fragment=True), response(5, TWO)], 0, ""),
        ({}, [response(5, ONE, fragment=True), response(5, TWO)], 0, "nobody asked for"),
        ({}, [response(5, ONE), response(5, canceled=True, compact_revision=4)], 4, ""),
        ({}, [response(5, ONE), response(5, canceled=True, compact_revision=4)], 3, "by compaction"),
        ({}, [response(5, canceled=True), response(5, ONE)], 0, "after its end"),
        ({"start_revision": 9}, [], 0, "told nothing"),
    ],
)
def test_watch_checker_detects_events_that_differ_from_the_history(
    more: dict[str, Any], responses: list[rpc_pb2.WatchResponse], compacted: int, why: str
) -> None:
    request = rpc_pb2.WatchCreateRequest(**{"key": K, "range_end": Z, "start_revision": 2} | more)
    lines = [{"type": "invoke", "f": "watch", "key": "0", "value": request_of(request), "member": "m1"}]
    for one in (CREATED, *responses):
        value = response_of(one)
        revision = one.header.revision
        lines.append({"type": "info", "f": "watch", "key": "0", "value": value, "revision": revision})
    calls = [call("compact", "", compacted, 0, 1)] if compacted else []
    assert_complaint(check_watch(lines, calls, Truth(EVENTS)), why)


# Rejected reads


def at(revision: int, begin: int, error: str = "", header: int = 9) -> Call:
    kind = "fail" if error else "ok"
    return call("at", "k", revision, begin, begin + 1, kind, error=error, revision=0 if error else header)


COMPACT = call("compact", "", 5, 0, 1, revision=9)


@pytest.mark.parametrize(
    ("found", "why"),
    [
        ([COMPACT, at(4, 2, "compacted"), at(5, 2)], ""),
        ([COMPACT, at(10, 2, "future")], ""),
        ([COMPACT, at(5, 2, "compacted")], "by nobody"),
        # The compaction was requested after the read
        ([call("compact", "", 5, 9, 10), at(4, 2, "compacted")], "by nobody"),
        ([COMPACT, at(9, 2, "future")], "had been told"),
        ([COMPACT, at(9, 2, header=8)], "older than what it tells"),
        ([at(9, 2)], "nothing was compacted"),
    ],
)
def test_reads_checker_detects_unjustified_compacted_and_future_errors(found: list[Call], why: str) -> None:
    assert_complaint(check_reads([call("write", "k", "1", 0, 1, revision=2), *found]), why)


def test_reads_checker_allows_for_compactions_by_faults() -> None:
    found = [COMPACT, at(7, 2, "compacted"), call("write", "k", "1", 0, 1, revision=6)]
    assert_complaint(check_reads(found), "by nobody")
    assert_complaint(check_reads(found, others=4), "by nobody")
    assert_complaint(check_reads(found, others=3), "")
    before = [COMPACT, at(8, 2, "compacted")]  # compacted before the clients started
    assert_complaint(check_reads(before), "")
    # A serializable read from a new member, at revision 1
    assert_complaint(check_reads([*before, call("stale", "k", None, 5, 6, revision=1)]), "")


# Votes


def fact(term: int, what: str, node: str = "a") -> str:
    return f'{{"ns": 1, "node": "{node}", "term": {term}, "fact": "{what}"}}'


def log(last_term: int, term: int, vote: int) -> LogImage:
    image = LogImage(None)  # type: ignore[arg-type]
    image.last_term, image.hard_state = last_term, HardState(term, vote, 0)
    return image


LED = [fact(2, "became candidate"), fact(2, "became leader")]


@pytest.mark.parametrize(
    ("voters", "why"),
    [
        ([Voter("a", LED, log(2, 2, 0xA)), Voter("b", [fact(2, "voted for na", "b")], log(2, 2, 0xA))], ""),
        ([Voter("a", LED, log(2, 3, 0))], ""),  # no entries of the newer term yet
        ([Voter("a", LED, log(1, 2, 0))], ""),  # the vote is not saved yet, so it was never sent
        ([Voter("a", LED, log(2, 2, 0))], "remembers 0"),
        ([Voter("a", LED, log(2, 1, 0xA))], "remembers term 1"),
        ([Voter("a", [*LED, fact(2, "voted for nb")])], "voted in term 2 for a and b"),
        # A leader's vote was saved, so it survives a restart
        ([Voter("a", [*LED, "", fact(2, "voted for nb")])], "voted in term 2 for a and b"),
        ([Voter("a", [*LED, "", fact(3, "voted for nb")], log(2, 2, 0))], "remembers 0"),
        # The disk failed while the vote was being saved, so the vote was never sent, and the restarted member may vote
        # again.
        ([Voter("a", [*LED, fact(3, "became candidate"), "", fact(3, "voted for nb")], log(3, 3, 0xB))], ""),
        ([Voter("a", [*LED, fact(3, "voted for nb"), "", fact(3, "became follower of nb")], log(3, 3, 0))], ""),
        ([Voter("a", [*LED, fact(3, "voted for nb"), fact(3, "voted for nc")])], "voted in term 3 for b and c"),
        ([Voter("a", LED), Voter("b", [fact(2, "became leader", "b")])], "was led by ['a', 'b']"),
        ([Voter("a", [])], "nobody"),
    ],
)
def test_votes_checker_detects_double_votes_forgotten_votes_and_two_leaders(voters: list[Voter], why: str) -> None:
    assert_complaint(check_votes(voters), why)


# Locks


def locked(begin: int, end: int, process: int, until: int = 0, lost: bool = False) -> list[Call]:
    lock = call("lock", "a", None, begin - 1, begin, "ok", ["key", until])
    unlock = call("unlock", "a", None, end, end + 1)
    lock.process = unlock.process = process
    unlock.lost = lost
    return [lock, unlock]


@pytest.mark.parametrize(
    ("found", "why"),
    [
        ([*locked(1, 3, 0), *locked(4, 6, 1)], ""),
        ([*locked(1, 9, 0, until=3), *locked(4, 6, 1)], ""),  # the first holder's lease had expired
        ([*locked(1, 9, 0, lost=True), *locked(4, 6, 1)], ""),
        ([*locked(1, 5, 0), *locked(4, 6, 1)], "held until 5"),
        ([*locked(1, 9, 0, until=5), *locked(4, 6, 1)], "held until 5"),
        ([*locked(1, 9, 0), *locked(2, 3, 1), *locked(4, 6, 2)], "from 4 on"),
        ([], "nobody"),
    ],
)
def test_exclusion_checker_detects_overlapping_lock_holders(found: list[Call], why: str) -> None:
    assert_complaint(check_exclusion(found), why)


def append(element: int, result: list[int], kind: str = "ok") -> Call:
    return call("fenced", "l", element, 0, 1, kind, result)


def last(elements: list[int]) -> Call:
    return call("read", "l", None, 9, 10, "ok", elements)


@pytest.mark.parametrize(
    ("found", "why"),
    [
        ([append(1, [1]), append(2, [1, 2]), last([1, 2])], ""),
        ([append(1, [1]), append(2, [1, 2], "info"), append(3, [1, 3], "fail"), last([1, 2])], ""),
        ([append(1, [1]), append(2, [2]), last([2])], "no beginning"),  # the first append is overwritten
        ([append(1, [1], "fail"), last([1])], "has failed"),
        ([append(1, [1]), last([1, 1])], "2 times"),
        ([append(1, [1]), last([1, 7])], "nobody has appended [7]"),
        ([append(1, [1])], "never read"),
    ],
)
def test_fenced_lock_checker_detects_lost_duplicated_and_unknown_appends(found: list[Call], why: str) -> None:
    assert_complaint(check_fenced(found), why)


def test_appends_lost_under_an_unfenced_lock_are_counted_but_allowed() -> None:
    found = [append(1, [1]), append(2, [2]), append(3, [3], "info"), last([2])]
    for one in found[:-1]:
        one.f = "bare"
    assert lost_bare(found).startswith("unsafe by design: 1 of 2 ")
    assert_complaint(check_bare(found), "")
    assert_complaint(check_bare([*found[:-1], last([2, 9])]), "nobody has appended [9]")


# Resource use


@pytest.mark.parametrize(
    ("tasks", "sockets", "memory", "why"),
    [(44, 14, 100 << 20, ""), (45, 10, 0, "45 tasks"), (40, 15, 0, "15 sockets"), (40, 10, 1 << 30, "1024 MiB")],
)
def test_resource_checker_detects_leaked_tasks_sockets_and_memory(
    tasks: int, sockets: int, memory: int, why: str
) -> None:
    before = {"m1": Use(40, 8, 70 << 20), "m2": Use(30, 10, 70 << 20)}
    assert_complaint(compare(before, before | {"m3": Use(tasks, sockets, memory)}), why)


@pytest.mark.parametrize(("tasks", "why"), [((50, 55), ""), ((55, 55), "55 tasks")])
def test_resource_checker_tells_a_leak_from_a_periodic_job(monkeypatch: pytest.MonkeyPatch, tasks, why: str) -> None:
    samples = iter(tasks)
    monkeypatch.setattr(resources, "SETTLED_SECONDS", -1)
    monkeypatch.setattr(resources, "uses", lambda cluster: {"m1": Use(next(samples), 8, 0)})
    assert_complaint(resources.check_resources({"m1": Use(50, 8, 0)}, None), why)


# Exactly-once increments


@pytest.mark.parametrize(
    ("calls", "why"),
    [
        ([add(1, 2, 0, 3), add(1, 1, 1, 2), count(2, 4, 5)], ""),
        ([add(1, 1, 0, 1), add(1, 1, 2, 3, "info"), count(1, 4, 5)], "an error reached the caller"),
        ([add(1, 1, 0, 1), add(1, 1, 2, 3, "fail"), count(1, 4, 5)], "an error reached the caller"),
        ([add(1, 1, 0, 3), add(1, 1, 1, 2), count(2, 4, 5)], "1 was returned 2 times"),
        ([add(1, 1, 0, 1), count(2, 4, 5)], "the sum is 2 after 1 increments"),
        ([add(1, 1, 0, 1), add(1, 2, 2, 3), count(1, 4, 5)], "the sum is 1 after 2 increments"),
        ([add(1, 2, 0, 1), add(1, 1, 2, 3), count(2, 4, 5)], "had been told before"),
        ([add(1, 1, 0, 1)], "never read"),
    ],
)
def test_increments_checker_detects_errors_duplicates_and_a_wrong_sum(calls: list[Call], why: str) -> None:
    assert_complaint(check_increments(calls), why)


# Keys with a TTL


@pytest.mark.parametrize(
    ("put", "read_at", "is_found", "why"),
    [
        ("ok", 0, False, ""),
        ("ok", 3, True, ""),
        ("ok", 3, False, "gone early"),
        ("ok", 11, False, ""),
        ("ok", 11, True, ""),
        ("ok", 20, False, ""),
        ("ok", 20, True, "returned late"),
        ("info", 3, False, "an error reached the caller"),
    ],
)
def test_ttl_checker_detects_early_and_late_expiry(put: str, read_at: int, is_found: bool, why: str) -> None:
    """The put takes from second 0 to second 2, and has a TTL of 10 s."""
    read = call("read", "k", None, read_at * SECOND, read_at * SECOND + 1, value="v" if is_found else None)
    assert_complaint(check_ttl([call("put-ttl", "k", 10, 0, 2 * SECOND, put), read]), why)
