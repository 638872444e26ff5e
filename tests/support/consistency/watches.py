"""Checks nine properties of a watch, from its creation until its stream closes, for simulated and real members.

    filter          The watch delivers only events of the requested keys and types.
    ordered         Revisions never decrease.
    unique          No event is delivered twice.
    atomic          A revision arrives in one response, or in fragments if the client requested fragments.
    bookmarkable    A progress notification reports a revision only after all events up to it have been delivered.
    reliable        No matching event is missing between the first and the last delivered event.
    resumable       Delivery begins at the start revision.
    previous        If prev_kv was requested and is not compacted, it is the key's previous state.
    created         An event creates a key only if the key did not exist.

All but two of these follow from one comparison: the events delivered after revision r, up to revision s, must equal the
true events of the revisions (r, s].
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from kvstore.pb import kv_pb2
from kvstore.pb import rpc_pb2 as pb


class Told(Protocol):
    """The true history, against which watches are checked."""

    @property
    def last_revision(self) -> int: ...
    def events_of(self, revision: int) -> Sequence[kv_pb2.Event]: ...
    def key_at(self, key: bytes, revision: int) -> kv_pb2.KeyValue | None: ...


@dataclass(slots=True)
class WatchLog:
    """One watch, from its creation until its stream closes."""

    member: str
    request: pb.WatchCreateRequest
    responses: list[pb.WatchResponse] = field(default_factory=list)  # the first one has `created` set
    told: int = 0  # the revision up to which a client would consider all events delivered

    def took(self, response: pb.WatchResponse) -> None:
        self.responses.append(response)
        if response.created:
            self.told = (self.request.start_revision or response.header.revision + 1) - 1
        elif response.events:
            if not response.fragment:
                self.told = max(self.told, response.events[-1].kv.mod_revision)
        elif not response.canceled:
            self.told = max(self.told, response.header.revision)


def check_watch_logs(watches: list[WatchLog], truth: Told, compacted: int) -> list[str]:
    complaints = []
    for log in watches:
        complaints += check_watch_log(log, truth, compacted)
    return complaints


def check_watch_log(log: WatchLog, truth: Told, compacted: int) -> list[str]:
    who = f"a watch at {log.member} from {log.request.start_revision}"
    complaints: list[str] = []
    if not log.responses:
        return []
    created = log.responses[0]
    if not created.created:
        return [f"{who}: its first response is not `created`: {created}"]
    told = (log.request.start_revision or created.header.revision + 1) - 1
    gathered: list[kv_pb2.Event] = []
    ended = created.canceled
    for response in log.responses[1:]:
        if ended:
            complaints.append(f"{who}: told something after its end: {_brief(response)}")
        if response.created:
            complaints.append(f"{who}: created twice")
        if response.canceled:
            ended = True
            if response.compact_revision and not told + 1 < response.compact_revision <= compacted:
                complaints.append(f"{who}: ended at {told} by compaction {response.compact_revision} of {compacted}")
            continue
        if not response.events:
            if gathered:
                complaints.append(f"{who}: progress in the middle of fragments")
            missed = _expected(log, truth, told + 1, response.header.revision)
            if missed:
                complaints.append(f"{who}: progress {response.header.revision} after {told}, not told: {len(missed)}")
            told = max(told, response.header.revision)
            continue
        if response.fragment and not log.request.fragment:
            complaints.append(f"{who}: a fragment that nobody asked for")
        gathered += response.events
        if response.fragment:
            continue
        events = gathered
        gathered = []
        first = events[0].kv.mod_revision
        last = events[-1].kv.mod_revision
        if first <= told:
            complaints.append(f"{who}: {first} after {told}")
        if response.header.revision < last:
            complaints.append(f"{who}: a header of {response.header.revision} over an event of {last}")
        expected = _expected(log, truth, told + 1, last)
        if not _same(log, events, expected, truth, compacted):
            complaints.append(f"{who}: {_names(events)} after {told}, the truth is {_names(expected)}")
        told = max(told, last)
    return complaints


def _expected(log: WatchLog, truth: Told, first: int, last: int) -> list[kv_pb2.Event]:
    request = log.request
    low = request.key
    high = request.range_end or request.key + b"\0"
    no_put = pb.WatchCreateRequest.NOPUT in request.filters
    no_delete = pb.WatchCreateRequest.NODELETE in request.filters
    return [
        event
        for revision in range(first, min(last, truth.last_revision) + 1)
        for event in truth.events_of(revision)
        if low <= event.kv.key < high and not (no_delete if event.type == kv_pb2.Event.DELETE else no_put)
    ]


def _same(log: WatchLog, told: list[kv_pb2.Event], expected: list[kv_pb2.Event], truth: Told, compacted: int) -> bool:
    if len(told) != len(expected):
        return False
    for one, other in zip(told, expected, strict=True):
        revision = other.kv.mod_revision
        if (one.type, one.kv) != (other.type, other.kv):
            return False
        previous = truth.key_at(other.kv.key, revision - 1) if log.request.prev_kv else None
        if one.HasField("prev_kv"):
            if previous is None or one.prev_kv != previous:
                return False
        elif previous is not None and revision > compacted:
            return False
    return True


def _names(events: list[kv_pb2.Event]) -> str:
    return " ".join(f"{event.kv.mod_revision}:{event.kv.key.decode()}" for event in events[:20])


def _brief(response: pb.WatchResponse) -> str:
    return f"header {response.header.revision}, {_names(list(response.events))}"
