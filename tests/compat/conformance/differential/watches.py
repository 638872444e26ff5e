"""Compares the watch streams of a case by their replies and by each watch's sequence of events.

A watch of all keys on etcd, the witness, determines which events each watch must receive. That gives a sync step a
condition to wait for, and also reveals an event that both servers lose.
"""

import threading
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.kv_pb2 import Event
from tests.compat.conformance.differential.cases import Names, Step
from tests.compat.conformance.differential.coverage import Coverage
from tests.compat.conformance.differential.known import COMPACTED, KNOWN
from tests.compat.conformance.differential.sides import Answer, Metadata, Side, WatchSide, text

REPLY_SECONDS = 10.0  # the timeout for an expected response, far longer than it normally takes


class Difference(Exception):
    """The servers responded differently. The message contains the request and both responses."""


@dataclass
class Play:
    """The state of both servers while a case runs."""

    sides: tuple[Side, Side]  # etcd, kvstore
    names: tuple[Names, Names]
    reference: str  # etcd's version
    coverage: Coverage
    revision: int
    compact_revision: int
    lagging: bool = False  # a watch from a past revision may still be unsynced, even if it expects no events
    changed: threading.Condition = field(default_factory=threading.Condition)

    def open_watch(self, step: Step) -> list[WatchSide]:
        return [
            side.open_watch(self.changed, names, step.client, names.metadata(step))
            for side, names in zip(self.sides, self.names, strict=True)
        ]


class Witness:
    def __init__(self, play: Play) -> None:
        self._play = play
        side = play.sides[0]
        self._watch = side.open_watch(play.changed, play.names[0], metadata=side.admin)
        self._watch.send(everything_from(play.revision))

    @property
    def events(self) -> list[Event]:
        return self._watch.events[0]

    def wait(self) -> None:
        """Wait until the witness has seen the case's latest revision."""
        play = self._play
        with play.changed:
            seen = play.changed.wait_for(
                lambda: self.events and self.events[-1].kv.mod_revision >= play.revision, REPLY_SECONDS
            )
        assert seen, f"etcd's own watch has not come to revision {play.revision}: {self._watch.replies}"

    def deletes_at(self, revision: int) -> bool:
        self.wait()
        return any(event.type and event.kv.mod_revision == revision for event in self.events)

    def close(self) -> None:
        self._watch.close()


@dataclass
class _Watcher:
    """An active watch: its create request, and the revision from which it expects events."""

    request: pb.WatchCreateRequest
    next_revision: int

    def wants(self, event: Event) -> bool:
        low = self.request.key or b"\0"
        high = self.request.range_end
        key = event.kv.key
        inside = key == low if not high else key >= low and (high == b"\0" or key < high)
        return (
            inside
            and int(event.type) not in map(int, self.request.filters)
            and event.kv.mod_revision >= self.next_revision
        )


class Stream:
    """One watch stream on each side, opened by the same client with the same metadata."""

    def __init__(self, play: Play, witness: Witness, opened_by: Step) -> None:
        self._play = play
        self._witness = witness
        self._opened_by = opened_by
        self._etcd, self._ours = play.open_watch(opened_by)
        self._replies = 0  # how many replies each server should have sent so far
        self._live: dict[int, _Watcher] = {}
        self._owed: dict[int, int] = defaultdict(int)  # watch id -> expected events, over all watches with that id
        self._ended: set[int] = set()  # ids of watches that a compaction has cancelled

    def close(self) -> None:
        self._etcd.close()
        self._ours.close()

    def request(self, request: pb.WatchRequest) -> None:
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            self._create(request)
        elif kind == "cancel_request":
            self._cancel(request)
        elif kind == "progress_request":
            self._request_progress(request)
        else:
            self._exchange(request, 0)

    def _request_progress(self, request: pb.WatchRequest) -> None:
        self.sync()
        play = self._play
        starts = [watcher.request.start_revision for watcher in self._live.values()]
        last_start = max(starts, default=0)
        if not self._live and play.reference in KNOWN["empty progress"].references:
            play.coverage.excused["empty progress"] += 1
        elif self._ended and play.reference in KNOWN["ended progress"].references:
            play.coverage.excused["ended progress"] += 1
        elif last_start > play.revision + 1:
            play.coverage.excused["future progress"] += 1
        elif last_start == play.revision + 1 and play.reference in KNOWN["next progress"].references:
            play.coverage.excused["next progress"] += 1
        elif any(0 < start <= play.revision for start in starts):  # a watch from the past may still be catching up
            play.coverage.excused["progress"] += 1
        else:
            self._exchange(request, 1)

    def _create(self, request: pb.WatchRequest) -> None:
        create = request.create_request
        play = self._play
        start = create.start_revision
        if create.watch_id in self._ended or (create.watch_id and 0 < start < play.compact_revision):
            play.coverage.excused["ended id"] += 1
            return
        if start == play.compact_revision and self._witness.deletes_at(start):
            play.coverage.excused["watch at delete"] += 1
            return
        if start and start == play.compact_revision and create.prev_kv:
            play.coverage.excused["compacted prev_kv"] += 1
            return
        if start < 0:
            if not self._opened_by.user:  # with a user, the permission check comes first
                self._refuse_negative(request)
            return
        if create.range_end == b"\0" and self._opened_by.user and _is_refused(self._ours_alone(request)):
            play.coverage.excused["open watch"] += 1
            return
        self._exchange(request, 1)
        created = self._etcd.replies[self._replies - 1]
        if not isinstance(created, pb.WatchResponse) or created.canceled:
            return
        if 0 < start < play.compact_revision:
            self._replies += 1
            self._compare_replies(request)
            self._ended.add(created.watch_id)
        else:
            self._live[created.watch_id] = _Watcher(create, start or play.revision + 1)
            play.lagging = play.lagging or start > 0

    def _refuse_negative(self, request: pb.WatchRequest) -> None:
        self._play.coverage.excused["negative watch"] += 1
        reply = self._ours_alone(request)
        reason = reply.cancel_reason if isinstance(reply, pb.WatchResponse) and reply.canceled else ""
        if not reason or not COMPACTED.endswith(reason):
            raise Difference(f"asked {request}\n-- expected\n{COMPACTED}\n-- ours\n{reply}")

    def _ours_alone(self, request: pb.WatchRequest) -> Answer | None:
        """Send the request to kvstore only, on a new stream, and return the first reply."""
        play = self._play
        names = self._play.names[1]
        watch = play.sides[1].open_watch(play.changed, names, self._opened_by.client, names.metadata(self._opened_by))
        watch.send(request)
        with play.changed:
            play.changed.wait_for(lambda: watch.replies, REPLY_SECONDS)
        watch.close()
        return watch.replies[0] if watch.replies else None

    def _cancel(self, request: pb.WatchRequest) -> None:
        watch_id = request.cancel_request.watch_id
        if watch_id in self._ended:
            self._play.coverage.excused["ended id"] += 1
            return
        self.sync()  # otherwise events in flight would race with the cancellation
        self._exchange(request, 1 if self._live.pop(watch_id, None) is not None else 0)

    def _exchange(self, request: pb.WatchRequest, replies: int) -> None:
        self._etcd.send(request)
        self._ours.send(request)
        self._replies += replies
        self._compare_replies(request)
        kind = request.WhichOneof("request_union") or "nothing"
        self._play.coverage.count(f"Watch {kind.removesuffix('_request')}")

    def _compare_replies(self, request: object) -> None:
        owed = self._replies
        changed = self._play.changed
        with changed:
            changed.wait_for(lambda: len(self._etcd.replies) >= owed and len(self._ours.replies) >= owed, REPLY_SECONDS)
            since = max(owed - 1, 0)
            expect(_texts(self._etcd.replies[since:owed]), _texts(self._ours.replies[since:owed]), request)
            for reply in self._etcd.replies[since:owed]:
                self._play.coverage.see(getattr(reply, "cancel_reason", ""))

    def sync(self) -> None:
        """Wait until every watch has received its expected events, and compare them between the servers."""
        self._witness.wait()
        changed = self._play.changed
        sides = (self._etcd, self._ours)
        with changed:
            for watch_id, watcher in self._live.items():
                self._owed[watch_id] += sum(watcher.wants(event) for event in self._witness.events)
                watcher.next_revision = max(watcher.next_revision, self._play.revision + 1)
            changed.wait_for(lambda: all(self._has_all(side) for side in sides), REPLY_SECONDS)
            for watch_id in sorted(self._etcd.events.keys() | self._ours.events.keys() | self._owed.keys()):
                events = [
                    sorted(map(names.seen, side.events[watch_id]), key=_order)
                    for side, names in zip(sides, self._play.names, strict=True)
                ]
                expect(_texts(events[0]), _texts(events[1]), f"watch {watch_id}")
                if len(events[0]) != self._owed[watch_id]:
                    got = _texts(events[0])
                    there = _texts(self._witness.events)
                    raise Difference(f"watch {watch_id} is owed {self._owed[watch_id]}\n-- got\n{got}\n-- of\n{there}")
            expect(_texts(self._etcd.replies), _texts(self._ours.replies), "the watch stream")
            for side in sides:
                if side.faults:
                    raise Difference(f"{side.faults} of {'etcd' if side is self._etcd else 'ours'}")

    def _has_all(self, side: WatchSide) -> bool:
        return all(len(side.events[watch_id]) >= owed for watch_id, owed in self._owed.items())


class Streams:
    """The watch streams of all clients in a case."""

    def __init__(self, play: Play) -> None:
        self._play = play
        self.witness = Witness(play)
        self._streams: dict[tuple[int, str, Metadata, bool], Stream] = {}

    def request(self, step: Step) -> None:
        """Send a watch request on the stream for the step's client and credentials, which is opened on first use."""
        who = (step.client, step.user, step.metadata, self._play.names[0].auth_is_on)  # see "old stream" in known.py
        if who not in self._streams:
            self._streams[who] = Stream(self._play, self.witness, step)
        assert isinstance(step.message, pb.WatchRequest)
        self._streams[who].request(step.message)

    def sync(self) -> None:
        self.witness.wait()
        for stream in self._streams.values():
            stream.sync()

    def close_those_of(self, user: str | None) -> None:
        """Close the streams of one user, or all streams for None. See "revoked watch" in known.py."""
        for who in [who for who in self._streams if user in (who[1], None)]:
            self._streams.pop(who).close()
            self._play.coverage.excused["revoked watch"] += 1

    def catch_up(self) -> None:
        """Wait until no watch lags.

        Watches catch up in order, so an event on a new watch shows that the older watches have caught up.
        """
        play = self._play
        if not play.lagging or play.revision == play.compact_revision:
            return
        for side in play.sides:
            side.sign_in()
        probes = [
            side.open_watch(play.changed, names, metadata=side.admin)
            for side, names in zip(play.sides, play.names, strict=True)
        ]
        for probe in probes:
            probe.send(everything_from(play.revision))
        with play.changed:
            seen = play.changed.wait_for(lambda: all(probe.events[0] for probe in probes), REPLY_SECONDS)
        for probe in probes:
            probe.close()
        if not seen:
            raise Difference(f"no event of revision {play.revision} at etcd or at ours")
        play.lagging = False

    def close(self) -> None:
        for stream in self._streams.values():
            stream.close()
        self.witness.close()


def everything_from(revision: int) -> pb.WatchRequest:
    create = pb.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=revision)
    return pb.WatchRequest(create_request=create)


def _order(event: Any) -> tuple[int, bytes]:
    """Sort key for events: by revision, and lock keys by name, since their order depends on server-chosen IDs."""
    return event.kv.mod_revision, event.kv.key if b"/" in event.kv.key else b""


def _texts(answers: Sequence[Any]) -> str:
    return "\n".join(text(_refused(answer)) for answer in answers)


def _is_refused(answer: Any) -> bool:
    reason = answer.cancel_reason if isinstance(answer, pb.WatchResponse) else ""
    return reason.startswith("rpc error: ") or reason == "mvcc: watcher range is empty"


def _refused(answer: Any) -> Any:
    """Normalize the ID and reason of a rejected watch. See "watch refusal" and "auth first" in known.py."""
    if not _is_refused(answer):
        return answer
    refusal = pb.WatchResponse(watch_id=-1, created=answer.created, canceled=answer.canceled, cancel_reason="refused")
    refusal.header.CopyFrom(answer.header)
    return refusal


def expect(etcd: str, ours: str, request: object) -> None:
    if etcd != ours:
        raise Difference(f"asked {type(request).__name__} {request}\n-- etcd\n{etcd}\n-- ours\n{ours}")
