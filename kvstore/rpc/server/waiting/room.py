"""Keeps the calls that wait for their turn, and refuses those that cannot wait. A refused call was not applied.

Each method has a *lane* with a window of its own, because the time of a get says nothing about that of a login.
Calls wait in the lines of a *lane group*. The lanes of writes form one group, so that a connection's writes stay in
order. Every other lane is a group by itself. A line takes its turns in the lane of its oldest call.

The manual (docs/operations/overload.md) has the main rules. These are the rarer cases:

- Calls wait whether they came through gRPC, a relay or the JSON gateway. A follower forwards only the writes that have
  had their turn. A waiting call is dropped if its caller has gone.
- Logins count as callers without a user. Connections through Unix sockets count as one connection. Users behind one
  connection of a proxy share that connection's turns at being read.
- A connection's line of writes has those of keys, messages and tasks, transactions, and the revocation of leases.
- Reads with `max-staleness`, like serializable ones, do not wait behind the other calls of their methods. A call that
  inspects or repairs a member does not wait behind reads and writes.
- A call that waits for a lock, an election or a task's result holds up no other call meanwhile.
- A full room refuses the newest calls on the busiest connections of the largest user.

Turns do not help in these cases:

- Long reads share the time, whatever they cost. If that makes each too slow for its deadline, few of them succeed.
- If calls suddenly cost much more than before, the others wait for those that were already let in.
- A request is read completely before it waits. Large uploads that begin at once share their connection, so all of them
  arrive late.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, final

import structlog

from kvstore.common.rpcs import SHARE_A_LINE
from kvstore.errors import NOT_APPLIED, TOO_MANY_REQUESTS, Code, KvError
from kvstore.rpc.server.base import Call, CallHandler
from kvstore.rpc.server.rate_limits import Sender
from kvstore.rpc.server.waiting.tickets import Ticket, wake
from kvstore.rpc.server.waiting.turns import Line, LineHead, Turns, Waiter, in_batches
from kvstore.rpc.server.waiting.window import CALL_WEIGHT, Window, WorkClocks

log = structlog.get_logger(__name__)

CALLS_MAX: Final = 20_000
KEPT_SHARE: Final = 15 / 16  # a full room is cleared to this share, so that not each call searches for the largest user
# A large call fills a window alone. Small calls of this share of its weight may follow it at once, as they add little.
FOLLOWING_SHARE: Final = 1 / 64
# A line that changes lanes finds the other window full, and would lose its turns in both. So that window stays open
# for this share more, while the line waits for it.
OVERDRAFT_SHARE: Final = 1 / 2
SWEEP_SECONDS: Final = 0.2
QUICK_SWEEP_SECONDS: Final = 0.04  # while a call is close to its deadline, and does not wait behind work
NOTICE_SWEEPS: Final = 1.5  # a call with less time could time out before the next sweep refuses it
OVERLOAD_SECONDS: Final = 0.5  # a member is overloaded if a call has waited this long, or if the room is full
REPORT_SECONDS: Final = 30.0  # an overload is reported for this long, so that a scrape sees it, and logged this often

# This takes the place of a timeout, so it has the code of etcd's. The Python client tries again, but etcd's Go client
# and jetcd pass the error of a write on to the program. So a call that may still succeed must not get it.
NO_TURN: Final = KvError(Code.UNAVAILABLE, f"{NOT_APPLIED}its turn did not come in time")


@dataclass(frozen=True, slots=True, kw_only=True)
class Host:
    """What the room needs to know about its member."""

    clocks: WorkClocks
    bytes_max: int  # for the waiting requests
    request_timeout: float
    user_of: Callable[[Sender], str]  # "" for a caller without a user
    is_cut_off: Callable[[], bool]  # whether the calls in progress wait for a leader
    slow_seconds: float = math.inf  # a call that waits or works for longer is reported


class Source(NamedTuple):
    """Where the calls of a line come from."""

    user: str
    peer: str
    method: str  # that of the oldest call


@final
class WaitingRoom:
    def __init__(self, host: Host) -> None:
        self.host = host
        self.lanes: dict[str, Lane] = {}
        self._writes = LaneGroup(self)
        self._groups = [self._writes]
        # By method: returns a suffix for the name of the lane of a call that must not wait behind the others, or "".
        self.side_lane_of: dict[str, Callable[[Call], str]] = {}
        # Gets the method, a slow call, its seconds, and whether it has spent them waiting. It must not raise.
        self.on_slow: Callable[[str, Call, float, bool], None] = lambda method, call, seconds, has_waited: None
        self.refused: Counter[str] = Counter()  # calls by user
        self._used_bytes = 0
        self._call_bytes_min = host.bytes_max // CALLS_MAX  # this makes one limit of the bytes and the number
        self._is_sweep_scheduled = False
        self._overloaded_by: Source | None = None
        self._reported_until = 0.0

    def lane(self, name: str, handler: CallHandler = wake, *, calls_max: int | None = None) -> Lane:
        """Return the lane of this name, which the first call creates. Without a handler, use it with `turn`."""
        if name not in self.lanes:
            group = self._writes
            if name not in SHARE_A_LINE:
                group = LaneGroup(self)
                self._groups.append(group)
            window = Window(self.host.clocks, calls_max)
            if calls_max is None:  # the other lanes hold streams, or long reads, which report their own time
                window.slow_seconds = self.host.slow_seconds
                window.on_slow = partial(self.note_time, name)
            self.lanes[name] = group.lanes[name] = Lane(self, group, name, handler, window)
        return self.lanes[name]

    def note_time(self, lane: str, call: Call, seconds: float, *, has_waited: bool = False) -> None:
        """Report the call if it was slow."""
        if seconds > self.host.slow_seconds:
            method, _, _ = lane.partition(",")  # a side lane's name has a suffix
            self.on_slow(method, call, seconds, has_waited)

    @property
    def overloaded_by(self) -> Source | None:
        """The largest line of the largest user, if the member has recently been overloaded."""
        return self._overloaded_by if self.host.clocks.now() < self._reported_until else None

    def lines(self) -> list[tuple[Source, Line]]:
        lines = []
        for group in self._groups:
            lines += [(Source(user, peer, line[0].method), line) for (user, peer), line in group.lines.items()]
        return lines

    # The room's space

    def add(self, waiter: Waiter) -> None:
        self._used_bytes += self._bytes_of(waiter)
        self.lanes[waiter.method].group.add(waiter)
        if not self._is_sweep_scheduled:
            self._schedule_sweep(SWEEP_SECONDS)

    def remove(self, waiter: Waiter) -> None:
        self._used_bytes -= self._bytes_of(waiter)
        self.lanes[waiter.method].group.note_departure(waiter)

    def _bytes_of(self, waiter: Waiter) -> int:
        return max(len(waiter.call.request), self._call_bytes_min)

    def refuse_if_full(self) -> None:
        """Refuse the newest calls of the largest user, beginning with half of its largest line."""
        if self._used_bytes <= self.host.bytes_max:
            return
        self._report_overload()
        while self._used_bytes > self.host.bytes_max:
            for _, line in self._largest_lines():
                kept_calls = len(line) // 2
                while len(line) > kept_calls and self._used_bytes > KEPT_SHARE * self.host.bytes_max:
                    self.refuse(line.pop(), TOO_MANY_REQUESTS)

    def _largest_lines(self) -> list[tuple[Source, Line]]:
        """Return the largest line of the largest user, followed by its lines of more than half that size."""
        lines = dict(self.lines())
        line_bytes = Counter({source: sum(map(self._bytes_of, line)) for source, line in lines.items()})
        user_bytes: Counter[str] = Counter()
        for source, size in line_bytes.items():
            user_bytes[source.user] += size
        [(user, _)] = user_bytes.most_common(1)
        ranked = [(source, size) for source, size in line_bytes.most_common() if source.user == user]
        _, largest_bytes = ranked[0]
        return [(source, lines[source]) for source, size in ranked if 2 * size > largest_bytes]

    def refuse(self, waiter: Waiter, error: KvError) -> None:
        self.remove(waiter)
        self.refused[waiter.user] += 1
        waiter.call.fail(error)

    # While calls are waiting

    def _schedule_sweep(self, seconds: float) -> None:
        self._is_sweep_scheduled = True
        asyncio.get_running_loop().call_later(seconds, self._sweep)

    def _sweep(self) -> None:
        self._is_sweep_scheduled = False
        now = self.host.clocks.now()
        is_cut_off = self.host.is_cut_off()
        lines = self.lines()
        if not is_cut_off and any(self._shows_overload(source, line[0], now) for source, line in lines):
            self._report_overload()
        seconds_max = self.host.request_timeout if is_cut_off else math.inf
        interval = self._sweep_interval(lines, now)
        notice_seconds = NOTICE_SWEEPS * interval
        for _, line in lines:
            while line and (line[0].waits_in_vain(now, notice_seconds) or now - line[0].since >= seconds_max):
                self.refuse(line.popleft(), NO_TURN)

        for group in list(self._groups):
            if group.lines:
                for lane in group.lanes.values():
                    lane.window.reclaim(before=now - self.host.request_timeout)
                group.let_in()
        if self._used_bytes and not self._is_sweep_scheduled:
            self._schedule_sweep(interval)

    def _sweep_interval(self, lines: list[tuple[Source, Line]], now: float) -> float:
        """A wait for a leader or a disk may end at any moment, so a member that is not busy refuses calls late."""
        is_busy = any(self.lanes[source.method].window.needed_seconds(now) for source, _ in lines)
        is_deadline_near = any(line[0].deadline - now < NOTICE_SWEEPS * SWEEP_SECONDS for _, line in lines)
        return QUICK_SWEEP_SECONDS if is_deadline_near and not is_busy else SWEEP_SECONDS

    def _shows_overload(self, source: Source, waiter: Waiter, now: float) -> bool:
        """Whether the call has long waited behind work, and not just for a dead leader or a slow disk."""
        return now - waiter.since >= OVERLOAD_SECONDS and self.lanes[source.method].window.was_busy(waiter.since)

    def _report_overload(self) -> None:
        now = self.host.clocks.now()
        is_due = now >= self._reported_until - 2 * OVERLOAD_SECONDS  # early, so that the reports leave no gap
        if is_due:
            source, _ = self._largest_lines()[0]
            self._overloaded_by = source
            self._reported_until = now + REPORT_SECONDS
            log.warning("this member is overloaded, so clients take turns", **source._asdict())


@final
class Lane:
    """The calls of one method, on their way to its handler."""

    def __init__(self, room: WaitingRoom, group: LaneGroup, name: str, handler: CallHandler, window: Window) -> None:
        self.window = window
        self.group = group
        self.users: Turns[Turns[LineHead]] = Turns(lambda: Turns(lambda: LineHead(name)))
        self._room = room
        self._host = room.host
        self._handler = handler
        self._name = name
        self._following_weight = 0.0  # what may still follow the last call that had its turn

    def turn(self, sender: Sender, time_remaining: float | None, request: bytes = b"") -> Ticket:
        return Ticket(self.enter, sender, request, time_remaining)

    def enter(self, calls: list[Call]) -> None:
        """Pass each call to the handler, now or at its turn, or refuse it."""
        if not calls:
            return
        now = self._host.clocks.now()
        weight = CALL_WEIGHT * len(calls)
        for call in calls:
            weight += len(call.request)
        if not self.group.lines and weight <= self.window.free(now):
            self._start(calls, weight, now)
            return

        for call in self._pass_to_side_lanes(calls):
            waiter = Waiter(call, self._name, self._host.user_of(call), CALL_WEIGHT + len(call.request), now)
            if waiter.weight <= self._following_weight and (waiter.user, waiter.peer) not in self.group.lines:
                self._following_weight -= waiter.weight
                self._start([call], waiter.weight, now)
            else:
                self._room.add(waiter)
        self.group.let_in()
        self._room.refuse_if_full()

    def _pass_to_side_lanes(self, calls: list[Call]) -> list[Call]:
        """Pass on the calls that must not wait in this lane, and return the others."""
        side_lane_of = self._room.side_lane_of.get(self._name)
        if side_lane_of is None:
            return calls
        by_suffix: dict[str, list[Call]] = {"": []}
        for call in calls:
            by_suffix.setdefault(side_lane_of(call), []).append(call)
        remaining = by_suffix.pop("")
        for suffix, passed in by_suffix.items():
            self._room.lane(f"{self._name}, {suffix}", self._handler).enter(passed)
        return remaining

    def take_turn(self, now: float) -> Waiter | None:
        """Remove the call whose turn it is from the room, and refuse those before it that are too late."""
        needed_seconds = self.window.needed_seconds(now)
        too_late: list[Waiter] = []

        def screen(waiter: Waiter) -> bool:
            if waiter.waits_in_vain(now, needed_seconds):
                too_late.append(waiter)
                return False
            return True

        waiter = self.users.take(screen)
        if waiter is not None:
            self._room.remove(waiter)
        for late_waiter in too_late:
            self._room.refuse(late_waiter, NO_TURN)
        return waiter

    def start_turns(self, waiters: list[Waiter], now: float) -> None:
        for waiter in waiters:
            if now - waiter.since > self._host.slow_seconds:
                self._room.note_time(self._name, waiter.call, now - waiter.since, has_waited=True)
        self._following_weight = FOLLOWING_SHARE * waiters[-1].weight
        self._start([waiter.call for waiter in waiters], sum(waiter.weight for waiter in waiters), now)

    def _start(self, calls: list[Call], weight: int, now: float) -> None:
        place = self.window.enter(len(calls), weight, now)
        self._handler([call.holding(place) for call in calls])


@final
class LaneGroup:
    """Lanes for whose waiting calls each connection has one line."""

    def __init__(self, room: WaitingRoom) -> None:
        self.lanes: dict[str, Lane] = {}
        self.lines: dict[tuple[str, str], Line] = {}  # by user and peer; none is empty
        self._moved: dict[Lane, LineHead] = {}  # the last line that has changed to each lane in this `let_in`
        self._room = room

    def add(self, waiter: Waiter) -> None:
        line = self.lines.setdefault((waiter.user, waiter.peer), Line())
        line.append(waiter)
        if len(line) == 1:
            self._join_lane(line)

    def note_departure(self, waiter: Waiter) -> None:
        """Forget the line that this call has left, or move it to the lane of its next call."""
        source = (waiter.user, waiter.peer)
        line = self.lines.get(source)
        if not line:
            self.lines.pop(source, None)
        elif line[0].method != waiter.method:
            self._moved[self.lanes[line[0].method]] = self._join_lane(line)

    def _join_lane(self, line: Line) -> LineHead:
        oldest = line[0]
        connections = self.lanes[oldest.method].users.join(oldest.user, oldest.weight)
        head = connections.join(oldest.peer, oldest.weight)
        head.line = line
        return head

    def let_in(self) -> None:
        """Fill the windows. The last call may exceed its window, so that no request is too large."""
        now = self._room.host.clocks.now()
        free = {lane: lane.window.free(now) for lane in self.lanes.values()}
        self._moved.clear()
        admitted = []
        # The lanes alternate, so that a line of mixed calls is back in a lane before the others have filled it.
        while open_lanes := [lane for lane in free if lane.users.queues and free[lane] + self._overdraft(lane) > 0]:
            for lane in open_lanes:
                if waiter := lane.take_turn(now):
                    admitted.append(waiter)
                    free[lane] -= waiter.weight

        for lane in self.lanes.values():
            lane.window.on_leave = self._let_in_soon if lane.users.queues else None
        for batch in in_batches(admitted):
            self.lanes[batch[0].method].start_turns(batch, now)

    def _overdraft(self, lane: Lane) -> float:
        return OVERDRAFT_SHARE * lane.window.size if self._moved.get(lane) else 0.0

    def _let_in_soon(self) -> None:
        """Calls leave in the middle of apply, where no handler may run."""
        for lane in self.lanes.values():
            lane.window.on_leave = None
        asyncio.get_running_loop().call_soon(self.let_in)
