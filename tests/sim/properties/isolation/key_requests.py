"""Random requests about keys, leases, locks, elections and history."""

from typing import Any, Final

from kvstore.client import txn as ops
from kvstore.pb import history_pb2, keys_pb2, peer_pb2
from kvstore.pb import history_pb2 as history
from kvstore.pb import rpc_pb2 as rpc
from kvstore.pb import v3election_pb2 as election
from kvstore.pb import v3lock_pb2 as lock
from tests.sim.properties.isolation.model import User, prefix
from tests.sim.properties.isolation.world import EVERY_KEY, Request, World

LOCK_NAMES: Final = (b"a/lock", b"b/lock")


def _span(world: World, user: User) -> dict[str, Any]:
    key, end = world.pick([*world.spans, EVERY_KEY], lambda span: user.may_read(*span))
    return {"key": key, "range_end": end}


def _past_revision(world: World) -> int:
    return world.rng.choice([0, world.rng.randint(1, world.state.revision)])


def read(world: World, user: User) -> Request:
    span = _span(world, user)
    revision = _past_revision(world)
    method, message = world.rng.choice(
        [
            ("KV/Range", rpc.RangeRequest(**span, revision=revision, serializable=world.chance(0.5))),
            ("KV/RangeStream", rpc.RangeRequest(**span, revision=revision)),
            ("History/Read", history.ReadHistoryRequest(**span, from_revision=revision, limit=20)),
            ("History/StateAt", history.StateAtRequest(**span, revision=revision)),
            ("History/Diff", history.DiffRequest(**span, from_revision=revision or 1)),
        ]
    )
    return Request(method, message, user.may_read(message.key, message.range_end))


def digest(world: World, user: User) -> Request:
    message = history.HistoryDigestRequest(from_revision=1, to_revision=world.state.revision)
    return Request("History/Digest", message, user.may_read(*EVERY_KEY))


def watch(world: World, user: User) -> Request:
    span = _span(world, user)
    revision = _past_revision(world)

    def may_read() -> bool:
        return user.may_read(span["key"], span["range_end"])

    if world.chance(0.4):
        return Request("History/Follow", history.FollowRequest(**span, from_revision=revision), may_read(), may_read)
    create = rpc.WatchCreateRequest(**span, start_revision=revision, prev_kv=world.chance(0.5))
    return Request("Watch/Watch", rpc.WatchRequest(create_request=create), may_read(), may_read)


def put(world: World, user: User) -> Request:
    key = world.pick(world.keys, user.may_write)
    lease = world.pick_lease(user) if world.chance(0.2) else 0
    message = rpc.PutRequest(key=key, value=world.value_for(key), lease=lease, prev_kv=world.chance(0.3))
    return Request("KV/Put", message, user.may_change(message) and world.may_use_lease(user, lease))


def put_many(world: World, user: User) -> Request:
    """Return a PutMany request. The call may succeed although a put is denied, so only the state shows a wrong put."""
    keys = [world.pick(world.keys, user.may_write) for _ in range(2)]
    message = keys_pb2.PutManyRequest(keys=keys, values=map(world.value_for, keys), idempotency_keys=["", ""])
    return Request("Keys/PutMany", message, all(map(user.may_write, keys)) or None)


def delete(world: World, user: User) -> Request:
    key, end = world.pick(world.spans, lambda span: user.may_write(*span))
    message = rpc.DeleteRangeRequest(key=key, range_end=end, prev_kv=world.chance(0.5))
    return Request("KV/DeleteRange", message, user.may_change(message))


def txn(world: World, user: User) -> Request:
    """Return a random txn. The user needs the permissions for both branches, whichever is taken."""
    message = rpc.TxnRequest()
    allowed = user.exists
    if world.chance(0.4):
        compare = message.compare.add(**_span(world, user), result=world.rng.choice(rpc.Compare.CompareResult.values()))
        allowed &= user.may_read(compare.key, compare.range_end)
    for branch in (message.success, message.failure)[: world.rng.randint(1, 2)]:
        make, field = world.rng.choice(
            [(put, "request_put"), (delete, "request_delete_range"), (_range, "request_range"), (txn, "request_txn")]
        )
        inner = make(world, user)
        branch.add(**{field: inner.message})
        allowed &= bool(inner.allowed)
    return Request("KV/Txn", message, allowed)


def _range(world: World, user: User) -> Request:
    message = rpc.RangeRequest(**_span(world, user))
    return Request("KV/Range", message, user.may_read(message.key, message.range_end))


def use_ttl(world: World, user: User) -> Request:
    """Return a Keys request, alone or in a txn. Its TTL outlasts the run, so keys change only through users' calls."""
    key = world.pick(world.keys, user.may_write)
    may_read = user.may_read(key)
    may_write = user.may_write(key)
    method, message, allowed = world.rng.choice(
        [
            ("Keys/Put", ops.put(key, world.value_for(key), ttl=10**6), may_write),
            ("Keys/Increment", ops.increment(key, ttl=10**6), may_write and may_read),
            ("Keys/Expire", ops.expire(key, 10**6), may_write),
            ("Keys/TimeToLive", ops.ttl(key), may_read),
        ]
    )
    if world.chance(0.3):
        return Request("Keys/Txn", ops.txn(otherwise=[message]), allowed)
    return Request(method, message, allowed)


def find_ttl(world: World, user: User) -> Request:
    message = keys_pb2.FindTtlRequest(**_span(world, user))
    return Request("Keys/FindTtl", message, user.may_read(message.key, message.range_end))


def sizes(world: World, user: User) -> Request:
    message = keys_pb2.SizesRequest(**_span(world, user), depth=1)
    return Request("Keys/Sizes", message, user.may_read(message.key, message.range_end))


def topics(world: World, user: User) -> Request:
    return Request("Keys/Topics", keys_pb2.TopicsRequest(), user.exists)


def list_readable(world: World, user: User) -> Request:
    keys: Any = {"key": b"\0", "range_end": b"\0", "only_readable": True}
    messages = {
        "Keys/Leases": rpc.LeaseLeasesRequest(),
        "Peers/Access": peer_pb2.AccessRequest(),
        "History/Read": history_pb2.ReadHistoryRequest(**keys),
        "History/StateAt": history_pb2.StateAtRequest(**keys),
        "History/Diff": history_pb2.DiffRequest(**keys, from_revision=1),
    }
    return Request(*world.rng.choice(list(messages.items())), user.exists)


def grant_lease(world: World, user: User) -> Request:
    """Return a lease grant. Its ID comes from a small range, so that the IDs of expired leases get reused."""
    message = rpc.LeaseGrantRequest(ID=world.rng.randint(1, 16), TTL=world.rng.choice([5, 30, 600]))
    return Request("Lease/LeaseGrant", message, user.exists)


def revoke_lease(world: World, user: User) -> Request:
    lease = world.rng.choice(world.state.leases or [1])
    return Request("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease), world.may_use_lease(user, lease))


def keep_lease_alive(world: World, user: User) -> Request:
    lease = world.pick_lease(user)
    allowed = user.exists and all(map(user.may_write, world.state.keys_of(lease)))
    is_open_question = allowed and not world.may_control_worker(user, lease)
    return Request("Lease/LeaseKeepAlive", rpc.LeaseKeepAliveRequest(ID=lease), None if is_open_question else allowed)


def inspect_leases(world: World, user: User) -> Request:
    if world.chance(0.3):
        leased = [key for key, kv in world.state.keys.items() if kv.lease]
        return Request("Lease/LeaseLeases", rpc.LeaseLeasesRequest(), user.exists and all(map(user.may_read, leased)))
    lease = world.pick(world.state.leases or [1], world.state.keys_of)
    allowed = user.exists and all(map(user.may_read, world.state.keys_of(lease)))
    return Request("Lease/LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=lease, keys=True), allowed)


def contend(world: World, user: User) -> Request:
    """Return a Lock or Campaign request. Both write a key for the contender, with the name as its prefix."""
    name = world.pick(LOCK_NAMES, user.may_write)
    lease = world.pick_lease(user)
    key = b"%b/%x" % (name, lease)
    allowed = user.may_write(key) and user.may_read(*prefix(name + b"/")) and world.may_use_lease(user, lease)
    if world.chance(0.5):
        return Request("Lock/Lock", lock.LockRequest(name=name, lease=lease), allowed)
    message = election.CampaignRequest(name=name, lease=lease, value=world.value_for(key))
    return Request("Election/Campaign", message, allowed)


def change_contender(world: World, user: User) -> Request:
    """Return a request that releases or updates a contender's key. The contender may belong to any user."""
    contenders = [kv for key, kv in world.state.keys.items() if key.startswith(LOCK_NAMES)]
    if not contenders:
        return contend(world, user)
    kv = world.rng.choice(contenders)
    leader = election.LeaderKey(key=kv.key, rev=kv.create_revision, lease=kv.lease)
    allowed = user.may_read(kv.key) and user.may_write(kv.key)
    if world.chance(0.5):
        message = election.ProclaimRequest(leader=leader, value=world.value_for(kv.key))
        return Request("Election/Proclaim", message, allowed and world.may_use_lease(user, kv.lease))
    if world.chance(0.5):
        return Request("Election/Resign", election.ResignRequest(leader=leader), allowed)
    return Request("Lock/Unlock", lock.UnlockRequest(key=kv.key), user.may_write(kv.key))


def observe(world: World, user: User) -> Request:
    message = election.LeaderRequest(name=world.pick(LOCK_NAMES, user.may_read))

    def may_read() -> bool:
        return user.may_read(*prefix(message.name + b"/"))

    if world.chance(0.4):
        return Request("Election/Leader", message, may_read())
    return Request("Election/Observe", message, may_read(), may_read)


WEIGHTS: Final = {
    read: 5,
    digest: 0.5,
    watch: 3,
    put: 10,
    delete: 1,
    txn: 3,
    use_ttl: 3,
    find_ttl: 0.5,
    sizes: 0.5,
    list_readable: 3,
    topics: 0.2,
    grant_lease: 4,
    revoke_lease: 1.5,
    keep_lease_alive: 1,
    inspect_leases: 1.5,
    contend: 2,
    change_contender: 2,
    observe: 1.5,
    put_many: 0,  # it only makes calls of KV/Put, so one call at the end of a run is enough
}
