"""Measures who loads the members, for `kvctl top`. The RPC server has a sampler only while a measurement runs.

A flood must not make that expensive, so only a random sample is kept (*threshold sampling*). An event whose cost
reaches the threshold is always counted. A cheaper one is counted with the probability cost / threshold, and then stands
for those that were skipped. The threshold keeps doubling, so memory and work grow with the logarithm of the load.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Final, final

from kvstore.audit_log.record import address_of
from kvstore.common.accesses import Access
from kvstore.errors import Code, KvError
from kvstore.operations.audit.lookups import accesses_in, user_of
from kvstore.pb.peer_pb2 import Load, MemberLoad
from kvstore.rpc.server.base import Caller
from kvstore.rpc.server.rules import Rules
from kvstore.store.access import Auth
from kvstore.store.membership.leader_calls import TOP, LeaderCalls, query
from kvstore.store.services.watch import WATCH, OpenWatch
from kvstore.store.state.cluster.members import MemberRecord

SECONDS: Final = 2.0  # how long a member measures; it has as long again to respond
MEASUREMENTS_MAX: Final = 4  # at once on one member
EVENTS_PER_THRESHOLD: Final = 500
WATCHES_MAX: Final = 2000  # of more watches, a sample of this size is reported
COST_BYTES: Final = 1024  # an event costs 1, and 1 more for each of these two amounts
COST_SECONDS: Final = 0.01

_UNCOUNTED: Final = ("/kvstore.v1.Peers/Top", "/kvstore.v1.Keys/PutMany")  # its puts count as calls of KV.Put
_REASONS: Final = {Code.UNIMPLEMENTED: "its release is too old", Code.UNAVAILABLE: "it does not respond"}


@final
class Sample:
    """The rates of one measurement, by user, connection, method and key."""

    def __init__(self, auth: Auth) -> None:
        self.loads: dict[tuple[str, str, str, str], Load] = {}
        self._auth = auth
        self._counted = 0

    def add(self, method: str, caller: Caller, request: bytes, sent: int | None, seconds: float) -> None:
        """Implements `Sampler`."""
        size = len(request) if sent is None else sent
        threshold = 1 << (self._counted // EVENTS_PER_THRESHOLD)
        events = max(1.0, threshold / (1 + size / COST_BYTES + seconds / COST_SECONDS))
        if random.random() * events >= 1 or method in _UNCOUNTED:
            return

        self._counted += 1
        load = self._load_of(user_of(self._auth, caller), caller, method, next(accesses_in(method, request), None))
        rate = events / SECONDS
        if sent is None:
            load.requests += rate
            load.received_bytes += rate * size
        else:
            load.sent_bytes += rate * size
            load.seconds += rate * seconds

    def add_watches(self, watches: list[OpenWatch]) -> None:
        chosen = random.sample(watches, min(len(watches), WATCHES_MAX))
        for user, stream, watcher in chosen:
            self._load_of(user, stream, WATCH, Access("read", *watcher.bounds)).watches += len(watches) / len(chosen)

    def _load_of(self, user: str, caller: Caller, method: str, access: Access | None) -> Load:
        load = Load(user=user, address=address_of(caller.peer), method=method[1:], key=str(access or ""))
        return self.loads.setdefault((user, load.address, method, load.key), load)


@final
class Top:
    def __init__(self, rules: Rules, auth: Auth, calls: LeaderCalls, watches: Callable[[], list[OpenWatch]]) -> None:
        self._samplers = rules.samplers
        self._auth = auth
        self._calls = calls
        self._open_watches = watches
        calls.methods[TOP] = self._measure

    async def query(self, member: MemberRecord, is_self: bool) -> MemberLoad:
        """Return the load of a member, or why it is unknown."""
        ask = (lambda *_: self._measure(b"")) if is_self else self._calls.ask
        load = await query(ask, member.id, TOP, b"", 2 * SECONDS, MemberLoad)
        if isinstance(load, KvError):
            load = MemberLoad(error=_REASONS.get(load.code, load.message))
        load.member.CopyFrom(member.message())
        return load

    async def _measure(self, _: bytes) -> bytes:
        """Return this member's encoded MemberLoad. If the caller goes away, this is cancelled."""
        if len(self._samplers) >= MEASUREMENTS_MAX:
            raise KvError(Code.RESOURCE_EXHAUSTED, f"{MEASUREMENTS_MAX} measurements are already running")
        sample = Sample(self._auth)
        self._samplers.append(sample.add)
        try:
            await asyncio.sleep(SECONDS)
        finally:
            self._samplers.remove(sample.add)
        sample.add_watches(self._open_watches())
        return MemberLoad(loads=sample.loads.values()).SerializeToString()
