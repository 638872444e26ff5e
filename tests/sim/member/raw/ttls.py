"""Simulated clients that increment counters and set TTLs. The model checks their responses like all others.

They also check that a key is no longer returned shortly after its TTL has passed, whatever has failed meanwhile.
"""

import asyncio
from typing import Any, Final, final

from kvstore.client import txn
from kvstore.common.idempotency import IDEMPOTENCY_KEY
from kvstore.errors import KvError
from kvstore.pb import keys_pb2, tasks_pb2
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.state.mvcc.store import EXPIRY_GRACE_NS
from kvstore.store.state.mvcc.ttls import ttl_rows
from raft.testing.loop import SECOND
from tests.sim.member.member import Member
from tests.sim.member.raw.base import RawWorkload
from tests.sim.member.raw.client import BACKOFF_SECONDS, Client
from tests.sim.member.world import World, until
from tests.support.consistency.history import HIGH, LOW, Outcome

_KEYS: Final = [LOW + b"ttl/%d" % number for number in range(4)]
_SKEW_SECONDS: Final = 1.0  # the most by which the members' estimates of cluster time may differ
_METHODS: Final[dict[type, tuple[str, str, type]]] = {
    keys_pb2.KeysPutRequest: ("kvstore.v1.Keys", "Put", pb.PutResponse),
    keys_pb2.IncrementRequest: ("kvstore.v1.Keys", "Increment", keys_pb2.IncrementResponse),
    keys_pb2.ExpireRequest: ("kvstore.v1.Keys", "Expire", keys_pb2.ExpireResponse),
    keys_pb2.KeysTxnRequest: ("kvstore.v1.Keys", "Txn", keys_pb2.KeysTxnResponse),
    tasks_pb2.TaskSubmitRequest: ("kvstore.v1.Tasks", "Submit", tasks_pb2.TaskSubmitResponse),
    pb.PutRequest: ("KV", "Put", pb.PutResponse),
    pb.DeleteRangeRequest: ("KV", "DeleteRange", pb.DeleteRangeResponse),
    pb.TxnRequest: ("KV", "Txn", pb.TxnResponse),
}


class Ttls(RawWorkload):
    name = "ttls"

    async def run(self) -> None:
        world = self.world
        await asyncio.gather(TtlUser(world, 0).write(), TtlUser(world, 1).write(), TtlUser(world, 2).check_bound())

    async def check(self) -> None:
        def has_expired_all(member: Member) -> bool:
            return member.serves and not member.server.store.engine.scan(*ttl_rows(LOW, HIGH)).rest()

        await until(lambda: all(map(has_expired_all, self.world.members)))


@final
class TtlUser:
    def __init__(self, world: World, number: int) -> None:
        self._world = world
        self._rng = world.options.stream(f"ttl user {number}")
        self._client = Client(world, 600 + number)
        self._is_time_steady = world.options.is_time_steady

    async def write(self) -> None:
        while not self._world.calm:
            await self._send(self._request())
            await asyncio.sleep(self._rng.exponential(self._world.think) / SECOND)

    def _request(self) -> Any:
        rng = self._rng
        key = rng.choice(_KEYS[:2])
        other = rng.choice(_KEYS[2:])
        ttl = rng.choice([0.01, 0.05, 0.2, 1.0])
        is_missing = [txn.version(other).equals(0)]
        return rng.choice(
            [
                *[txn.increment(key, maximum=4, ttl=ttl)] * 3,
                txn.put(other, "1", ttl=ttl, prev_kv=True),
                txn.expire(rng.choice(_KEYS), ttl if rng.chance(0.8) else None),
                txn.txn(is_missing, [txn.put(other, "1", ttl=ttl)], [txn.increment(other), txn.ttl(other)]),
                txn.txn(is_missing, [txn.put(other, "1")], [txn.delete(key)]),
                txn.put(rng.choice(_KEYS), "0"),
                txn.put(rng.choice(_KEYS), "0", keep_ttl=True),
                tasks_pb2.TaskSubmitRequest(
                    tasks=[{"id": "ttls", "queue": "ttls"}],
                    keys_txn=txn.txn(is_missing, [txn.increment(key, maximum=4), txn.put(other, "1", ttl=ttl)]),
                    skip_duplicates=True,
                ),
                txn.delete(key, other, prev_kv=True),
            ]
        )

    async def _send(self, request: Any) -> Any:
        """Send a write. Writes outside etcd's KV service often get an idempotency key, and are then retried."""
        world = self._world
        rng = self._rng
        service, method, answer = _METHODS[type(request)]
        asked = self._client.ask("ttl", rng.choice(world.members), request)
        repeats = service != "KV" and self._is_time_steady and rng.chance(0.5)
        metadata = {IDEMPOTENCY_KEY: asked.request_id} if repeats else {}
        has_failed = False
        while (response := await self._client.finish(asked, method, answer, service, metadata=metadata)) is None:
            is_refused = asked.outcome is Outcome.FAILED
            if has_failed:
                asked.outcome = Outcome.UNKNOWN  # an earlier attempt may have succeeded
            await asyncio.sleep(BACKOFF_SECONDS)
            if is_refused or world.calm or not repeats:
                break
            asked.member = rng.choice(world.members).name
            asked.error = None
            has_failed = True
        return response

    async def check_bound(self) -> None:
        world = self._world
        count = 0
        while self._is_time_steady and not world.calm:
            count += 1
            key = LOW + b"ttl/once/%d" % count
            ttl = self._rng.choice([0.1, 1.0])
            if await self._send(txn.put(key, "v", ttl=ttl)) is None:
                continue
            seconds = ttl + EXPIRY_GRACE_NS / SECOND + _SKEW_SECONDS
            await asyncio.sleep(seconds / (1 - world.options.clock_error))
            for member in list(world.members):
                if await _is_returned(member.link, key):
                    world.complain(f"{member.name} has returned {key!r} more than {seconds} s after its put")


async def _is_returned(link: Any, key: bytes) -> bool:
    """Return whether a read finds the key. The read is serializable, so that a member without a quorum responds too."""
    try:
        data = await link.call("/etcdserverpb.KV/Range", txn.get(key, serializable=True).SerializeToString(), 1.0)
    except KvError:
        return False
    return bool(pb.RangeResponse.FromString(data).kvs)
