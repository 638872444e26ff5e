"""A model of RBAC: test cases for all RPCs and txn nestings, callers, and the expected outcome of each pair.

The model shares no code with the product. The ranges that a caller may read and write, and the ranges that a case
touches, are plain intervals. A call is allowed if each interval of the case lies within an interval of the caller. A
pair of a case and a caller is called a cell.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, Final

from grpc_health.v1.health_pb2 import HealthCheckRequest
from grpc_health.v1.health_pb2_grpc import HealthStub

from kvstore.errors import Code, KvError
from kvstore.pb import (
    history_pb2,
    history_pb2_grpc,
    keys_pb2,
    keys_pb2_grpc,
    peer_pb2,
    peer_pb2_grpc,
    quota_pb2,
    quota_pb2_grpc,
    rpc_pb2_grpc,
    tasks_pb2_grpc,
    v3election_pb2_grpc,
    v3lock_pb2_grpc,
)
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb import tasks_pb2 as tasks
from kvstore.pb import v3election_pb2 as election
from kvstore.pb import v3lock_pb2 as lock
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.command_pb2 import AccessSettings

END: Final = b"\xff" * 8  # sorts after all keys in use
SECONDS: Final = 60.0  # the deadline of each call, which only a hanging call reaches

# ("r" or "w", low, high) for the range [low, high); a high of END means no upper bound
Touch = tuple[str, bytes, bytes]


def point(kind: str, key: bytes) -> Touch:
    return kind, key, key + b"\0"


# -- callers -----------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Caller:
    """A caller in the model. `proof` is its kind of token, and `may` lists its permissions, adjacent ranges merged."""

    name: str
    user: str = ""
    proof: str = "good"  # none, bad, expired, old, good
    is_root: bool = False
    may: tuple[Touch, ...] = ()

    def touches(self, touch: Touch) -> bool:
        kind, low, high = touch
        return self.is_root or any(kind == k and a <= low and high <= b for k, a, b in self.may)


def _rw(low: bytes, high: bytes) -> tuple[Touch, ...]:
    return ("r", low, high), ("w", low, high)


CALLERS: Final = [
    Caller("none", proof="none"),
    Caller("bad", proof="bad"),
    Caller("expired", user="ann", proof="expired", may=_rw(b"k", b"l")),
    Caller("old", user="ann", proof="old", may=_rw(b"k", b"l")),
    Caller("old root", user="root", proof="old", is_root=True),
    Caller("roleless", user="bob"),
    Caller("ann", user="ann", may=_rw(b"k", b"l")),
    Caller("reader", user="reader", may=(("r", b"k", b"l"),)),
    Caller("writer", user="writer", may=(("w", b"k", b"l"),)),
    Caller("neighbour", user="neighbour", may=(*_rw(b"j", b"k"), *_rw(b"l", b"m"))),
    Caller("halves", user="halves", may=_rw(b"k", b"l")),  # two roles that each grant half of the range
    Caller("one key", user="onekey", may=_rw(b"k1", b"k1\0")),
    Caller("from on", user="fromon", may=_rw(b"k", END)),
    Caller("root", user="root", is_root=True),
]

# user -> role -> permissions
GRANTS: Final[dict[str, dict[str, list[tuple[Any, bytes, bytes]]]]] = {
    "ann": {"own": [(Permission.READWRITE, b"k", b"l")]},
    "reader": {"reads": [(Permission.READ, b"k", b"l")]},
    "writer": {"writes": [(Permission.WRITE, b"k", b"l")]},
    "neighbour": {"around": [(Permission.READWRITE, b"j", b"k"), (Permission.READWRITE, b"l", b"m")]},
    "halves": {"low": [(Permission.READWRITE, b"k", b"k5")], "high": [(Permission.READWRITE, b"k5", b"l")]},
    "onekey": {"one": [(Permission.READWRITE, b"k1", b"")]},
    "fromon": {"on": [(Permission.READWRITE, b"k", b"\0")]},
    "bob": {},
}


# -- cases -------------------------------------------------------------------------------------------

ANY = "any"
ROOT = "root"
OPEN = "open"
ALL_KEYS = (("r", b"\0", END),)
DIGEST = history_pb2.HistoryDigestRequest(from_revision=1, to_revision=1)
ERASE = history_pb2.EraseRequest(key=b"never written", dry_run=True)
SET_QUOTA = quota_pb2.SetQuotaRequest(prefix=quota_pb2.PrefixQuota(prefix=b"k"))
REMOVE_QUOTA = quota_pb2.RemoveQuotaRequest(prefix=b"k")
UNREAD_LIMIT = history_pb2.HistoryBudgetRequest(unread_bytes=1 << 30)
KEEP = history_pb2.HistoryBudgetRequest(keep=b"k")
STOP_KEEPING = history_pb2.HistoryBudgetRequest(stop_keeping=b"k")
BUDGET = history_pb2.HistoryBudgetRequest(budget=history_pb2.HistoryBudget())


@dataclass(frozen=True)
class Case:
    """One RPC call and the permissions that it needs.

    `needs` is "open", "any" (any authenticated user), "root", or the key ranges that the call touches. `call` takes
    (channel, metadata, side) and returns the response. `own` selects the callers that need not be root, because the
    call concerns their own user or role. `unknown` marks lock and election calls, whose errors have the code Unknown.
    """

    method: str
    name: str
    needs: Any
    call: Callable[[Any, Any, Side], Awaitable[Any]]
    own: Callable[[Caller], bool] = field(default=lambda caller: False)
    unknown: bool = False
    nesting: str = ""

    @property
    def changes(self) -> bool:
        """Whether the call changes something if it is allowed."""
        if isinstance(self.needs, tuple) and not isinstance(self.needs, Touched):
            return any(kind == "w" for kind, _, _ in self.needs)
        return self.needs != OPEN and not self.method.endswith(_QUESTIONS)

    @property
    def id(self) -> str:
        return f"{self.method.rpartition('.')[2]} {self.name}"


_QUESTIONS = ("Status", "List", "Get", "Hash", "HashKV", "Snapshot", "Backup", "TimeToLive", "Leases")


class Side:
    """The leases and names that a case prepares on the server as root."""

    def __init__(self, as_root: Callable[[Any, str, Any], Awaitable[Any]]) -> None:
        self._as_root = as_root
        self.numbers = count(1)
        # Three leases are granted for each cell: one without keys, one with the key k3, and one with the key zz.
        self.lease = 0
        self.own_lease = 0
        self.foreign_lease = 0
        self.name = ""  # name of a user and role that do not exist yet

    async def root(self, stub: Any, rpc: str, request: Any) -> Any:
        return await self._as_root(stub, rpc, request)


def outcome(case: Case, caller: Caller) -> tuple[Code, str] | None:
    """The expected refusal, or None if the caller is authorised."""
    if case.needs == OPEN:
        return None
    refusal = _refusal(case, caller)
    if refusal is None:
        return None
    code, text = refusal
    return Code.UNKNOWN if case.unknown else code, f"etcdserver: {text}"


def _refusal(case: Case, caller: Caller) -> tuple[Code, str] | None:
    by_keys = isinstance(case.needs, tuple)
    on_leases = isinstance(case.needs, Touched)
    if caller.proof == "none":
        return Code.INVALID_ARGUMENT, "user name is empty"
    if caller.proof in ("bad", "expired"):
        return Code.UNAUTHENTICATED, "invalid auth token"
    if caller.proof == "old" and by_keys and not (on_leases and caller.is_root):
        return Code.INVALID_ARGUMENT, "revision of auth store is old"
    if by_keys and all(caller.touches(touch) for touch in case.needs):
        return None
    if not by_keys and (case.needs == ANY or caller.is_root or case.own(caller)):
        return None
    return Code.PERMISSION_DENIED, "permission denied"


REFUSALS: Final = frozenset(
    f"etcdserver: {text}"
    for text in ("user name is empty", "invalid auth token", "revision of auth store is old", "permission denied")
)


def _unary(stub: Any, rpc: str, request: Any) -> Callable[[Any, Any, Side], Awaitable[Any]]:
    async def call(channel: Any, metadata: Any, side: Side) -> Any:
        made = request(side) if callable(request) else request
        return await getattr(stub(channel), rpc)(made, metadata=metadata, timeout=SECONDS)

    return call


def _first(stub: Any, rpc: str, request: Any) -> Callable[[Any, Any, Side], Awaitable[Any]]:
    """Return a call that reads the first response of a server stream, if there is one."""

    async def call(channel: Any, metadata: Any, side: Side) -> Any:
        made = request(side) if callable(request) else request
        stream = getattr(stub(channel), rpc)(made, metadata=metadata, timeout=SECONDS)
        try:
            async for answer in stream:
                return answer
        finally:
            stream.cancel()
        return None

    return call


def _asked(stub: Any, rpc: str, request: Any) -> Callable[[Any, Any, Side], Awaitable[Any]]:
    """Return a call that sends one request on a bidirectional stream and reads the response."""

    async def call(channel: Any, metadata: Any, side: Side) -> Any:
        made = request(side) if callable(request) else request

        async def requests() -> AsyncIterator[Any]:
            yield made

        stream = getattr(stub(channel), rpc)(requests(), metadata=metadata, timeout=SECONDS)
        try:
            async for answer in stream:
                if getattr(answer, "canceled", False):
                    raise refused_by_text(answer.cancel_reason)
                return answer
        finally:
            stream.cancel()
        return None

    return call


def refused_by_text(reason: str) -> KvError:
    """Convert the cancel reason of a watch, which is the text of a Go gRPC error, into a KvError."""
    names = {code.name.title().replace("_", ""): code for code in Code}
    head, _, text = reason.partition(" desc = ")
    name = head.removeprefix("rpc error: code = ")
    return KvError(names.get(name, Code.UNKNOWN), text)


KV = rpc_pb2_grpc.KVStub
LEASE = rpc_pb2_grpc.LeaseStub
WATCH = rpc_pb2_grpc.WatchStub
CLUSTER = rpc_pb2_grpc.ClusterStub
MAINTENANCE = rpc_pb2_grpc.MaintenanceStub
AUTH = rpc_pb2_grpc.AuthStub
LOCK = v3lock_pb2_grpc.LockStub
ELECTION = v3election_pb2_grpc.ElectionStub
HISTORY = history_pb2_grpc.HistoryStub

PEERS: Final = peer_pb2_grpc.PeersStub
QUOTAS: Final = quota_pb2_grpc.QuotasStub
TASKS: Final = tasks_pb2_grpc.TasksStub
QUEUE: Final = b"kvstore/tasks/q"  # permissions for this key govern the queue q
SUBSCRIPTION: Final = b"kvstore/subscriptions/s"  # permissions for this key govern the subscription s
NEW_TASK: Final = tasks.Task(queue="q")
NEW_RUN: Final = tasks.Task(queue="q", is_workflow=True)

# The *_ops functions below map a name to (request, ranges touched). A request that needs a lease is a function of a
# Side.
RANGES: Final[dict[str, tuple[bytes, bytes, bytes]]] = {  # name -> (key, range end, upper bound in the model)
    "point": (b"k1", b"", b"k1\0"),
    "range": (b"k2", b"k8", b"k8"),
    "all of it": (b"k", b"l", b"l"),
    "one key more": (b"k", b"l\0", b"l\0"),
    "from before": (b"jz", b"l", b"l"),
    "open end": (b"k1", b"\0", END),
    "everything": (b"\0", b"\0", END),
    "another's": (b"zz", b"", b"zz\0"),
}


def range_ops() -> dict[str, tuple[Any, tuple[Touch, ...]]]:
    return {
        name: (pb.RangeRequest(key=key, range_end=end), (("r", key, high),))
        for name, (key, end, high) in RANGES.items()
    }


def delete_ops() -> dict[str, tuple[Any, tuple[Touch, ...]]]:
    ops: dict[str, tuple[Any, tuple[Touch, ...]]] = {}
    for name, (key, end, high) in RANGES.items():
        ops[name] = pb.DeleteRangeRequest(key=key, range_end=end), (("w", key, high),)
        ops[f"{name} prev_kv"] = (
            pb.DeleteRangeRequest(key=key, range_end=end, prev_kv=True),
            (("w", key, high), ("r", key, high)),
        )
    return ops


def put_ops() -> dict[str, tuple[Any, tuple[Touch, ...]]]:
    write = point("w", b"k1")
    read = point("r", b"k1")
    return {
        "plain": (pb.PutRequest(key=b"k1", value=b"v"), (write,)),
        "another's": (pb.PutRequest(key=b"zz", value=b"v"), (point("w", b"zz"),)),
        "prev_kv": (pb.PutRequest(key=b"k1", value=b"v", prev_kv=True), (write, read)),
        "ignore_value": (pb.PutRequest(key=b"k1", ignore_value=True), (write,)),
        "ignore_lease": (pb.PutRequest(key=b"k1", value=b"v", ignore_lease=True), (write,)),
        "ignore_value prev_kv": (pb.PutRequest(key=b"k1", ignore_value=True, prev_kv=True), (write, read)),
        "free lease": (lambda side: pb.PutRequest(key=b"k1", lease=side.lease), (write,)),
        "own lease": (lambda side: pb.PutRequest(key=b"k1", lease=side.own_lease), (write, point("w", b"k3"))),
        "another's lease": (
            lambda side: pb.PutRequest(key=b"k1", lease=side.foreign_lease),
            (write, point("w", b"zz")),
        ),
        "no such lease": (pb.PutRequest(key=b"k1", lease=1), (write,)),
    }


def _made(request: Any, side: Side) -> Any:
    return request(side) if callable(request) else request


NESTINGS: Final[dict[str, Callable[[Any], Any]]] = {
    "then": lambda op: pb.TxnRequest(success=[op]),
    "else": lambda op: pb.TxnRequest(failure=[op]),
    "not taken": lambda op: pb.TxnRequest(
        compare=[pb.Compare(key=b"k1", target=pb.Compare.VERSION, result=pb.Compare.LESS)], success=[op]
    ),
    "then then": lambda op: pb.TxnRequest(success=[pb.RequestOp(request_txn=pb.TxnRequest(success=[op]))]),
    "else else": lambda op: pb.TxnRequest(failure=[pb.RequestOp(request_txn=pb.TxnRequest(failure=[op]))]),
    "three deep": lambda op: pb.TxnRequest(
        success=[
            pb.RequestOp(request_txn=pb.TxnRequest(failure=[pb.RequestOp(request_txn=pb.TxnRequest(success=[op]))]))
        ]
    ),
}
_READS_K1: Final = (("r", b"k1", b"k1\0"),)  # the key that the compare of the "not taken" nesting reads


async def _put_many(channel: Any, metadata: Any, side: Side) -> None:
    request = keys_pb2.PutManyRequest(keys=[b"k1"], values=[b"v"], idempotency_keys=[""])
    for failure in (await _unary(keys_pb2_grpc.KeysStub, "PutMany", request)(channel, metadata, side)).failures:
        raise KvError(Code(failure.code), failure.error)


async def _signal(channel: Any, metadata: Any, side: Side) -> Any:
    made = await side.root(TASKS, "Submit", tasks.TaskSubmitRequest(tasks=[NEW_RUN]))
    request = keys_pb2.KeysTxnRequest(success=[{"request_signal": {"id": made.ids[0], "name": "go"}}])
    return await _unary(keys_pb2_grpc.KeysStub, "Txn", request)(channel, metadata, side)


def keys_cases() -> list[Case]:
    write = point("w", b"k1")
    read = point("r", b"k1")
    ttl_ms = 10**9
    put = partial(keys_pb2.KeysPutRequest, key=b"k1", value=b"v", ttl_ms=ttl_ms)
    ops: list[tuple[str, str, Any, tuple[Touch, ...]]] = [
        ("Put", "request_put", put(prev_kv=True), (write, read)),
        ("Put", "request_put", lambda side: put(lease=side.foreign_lease), (write, point("w", b"zz"))),
        ("Increment", "request_increment", keys_pb2.IncrementRequest(key=b"k1"), (write, read)),
        ("Expire", "request_expire", keys_pb2.ExpireRequest(key=b"k1", ttl_ms=ttl_ms), (write,)),
        ("TimeToLive", "request_time_to_live", keys_pb2.TimeToLiveRequest(key=b"k1"), (read,)),
    ]
    find = _unary(keys_pb2_grpc.KeysStub, "FindTtl", keys_pb2.FindTtlRequest(key=b"k2", range_end=b"k8"))
    cases = [Case("/kvstore.v1.Keys/FindTtl", "range", (("r", b"k2", b"k8"),), find)]
    sizes = _unary(keys_pb2_grpc.KeysStub, "Sizes", keys_pb2.SizesRequest(key=b"k2", range_end=b"k8"))
    cases.append(Case("/kvstore.v1.Keys/Sizes", "range", (("r", b"k2", b"k8"),), sizes))
    topics = _unary(keys_pb2_grpc.KeysStub, "Topics", keys_pb2.TopicsRequest())
    cases.append(Case("/kvstore.v1.Keys/Topics", "all", (), topics))
    leases = _unary(keys_pb2_grpc.KeysStub, "Leases", pb.LeaseLeasesRequest())
    cases.append(Case("/kvstore.v1.Keys/Leases", "", (), leases))
    cases.append(Case("/kvstore.v1.Keys/PutMany", "one put", (write,), _put_many))
    cases.append(Case("/kvstore.v1.Keys/Txn", "signal", (point("w", QUEUE),), _signal))
    append = keys_pb2.KeysTxnRequest(failure=[{"request_append": {"stream": b"k1", "events": [b"v"]}}])
    events = [(kind, b"k1/0000000000000000", b"k1/0001000000000000") for kind in "wr"]
    version = [point(kind, b"kvstore/streams/k1") for kind in "wr"]
    send = _unary(keys_pb2_grpc.KeysStub, "Txn", append)
    cases.append(Case("/kvstore.v1.Keys/Txn", "append", (*events, *version), send))
    for number, (rpc, name, request, needs) in enumerate(ops):

        def txn(side: Side, request: Any = request, name: str = name) -> Any:
            return keys_pb2.KeysTxnRequest(failure=[keys_pb2.KeysOp(**{name: _made(request, side)})])

        cases.append(Case(f"/kvstore.v1.Keys/{rpc}", str(number), needs, _unary(keys_pb2_grpc.KeysStub, rpc, request)))
        cases.append(Case("/kvstore.v1.Keys/Txn", f"{rpc} {number}", needs, _unary(keys_pb2_grpc.KeysStub, "Txn", txn)))
    return cases


def kv_cases() -> list[Case]:
    cases = []
    for rpc, name, ops in (
        ("Range", "request_range", range_ops()),
        ("Put", "request_put", put_ops()),
        ("DeleteRange", "request_delete_range", delete_ops()),
    ):
        for variant, (request, needs) in ops.items():
            cases.append(Case(f"/etcdserverpb.KV/{rpc}", variant, needs, _unary(KV, rpc, request)))
            for nesting, nest in NESTINGS.items():

                def txn(side: Side, request: Any = request, nest: Any = nest, name: str = name) -> Any:
                    return nest(pb.RequestOp(**{name: _made(request, side)}))

                more = _READS_K1 if nesting == "not taken" else ()
                name_ = f"{rpc} {variant}, {nesting}"
                call = _unary(KV, "Txn", txn)
                cases.append(Case("/etcdserverpb.KV/Txn", name_, (*needs, *more), call, nesting=nesting))
    for variant, (request, needs) in range_ops().items():
        local = pb.RangeRequest(key=request.key, range_end=request.range_end, serializable=True)
        cases.append(Case("/etcdserverpb.KV/Range", f"{variant} serializable", needs, _unary(KV, "Range", local)))
        stream = _first(KV, "RangeStream", request)
        cases.append(Case("/etcdserverpb.KV/RangeStream", variant, needs, stream))
        compare = pb.Compare(key=request.key, range_end=request.range_end, target=pb.Compare.VERSION)
        for where, made in (
            ("compare", pb.TxnRequest(compare=[compare])),
            (
                "nested compare",
                pb.TxnRequest(success=[pb.RequestOp(request_txn=pb.TxnRequest(compare=[compare]))]),
            ),
        ):
            cases.append(Case("/etcdserverpb.KV/Txn", f"{where} {variant}", needs, _unary(KV, "Txn", made)))
        for rpc, message, more in (
            ("Read", history_pb2.ReadHistoryRequest, {}),
            ("StateAt", history_pb2.StateAtRequest, {}),
            ("Diff", history_pb2.DiffRequest, {"from_revision": 1}),
            ("Follow", history_pb2.FollowRequest, {}),
        ):
            past = message(key=request.key, range_end=request.range_end, **more)
            cases.append(Case(f"/kvstore.v1.History/{rpc}", variant, needs, _first(HISTORY, rpc, past)))
        watch = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=request.key, range_end=request.range_end))
        cases.append(Case("/etcdserverpb.Watch/Watch", variant, needs, _asked(WATCH, "Watch", watch)))
    empty = pb.WatchRequest(create_request=pb.WatchCreateRequest())
    needs = (("r", b"\0", b"\0\0"),)
    cases.append(Case("/etcdserverpb.Watch/Watch", "no key", needs, _asked(WATCH, "Watch", empty)))
    compact = _unary(KV, "Compact", pb.CompactionRequest(revision=1))
    cases.append(Case("/etcdserverpb.KV/Compact", "", ROOT, compact))
    physical = _unary(KV, "Compact", pb.CompactionRequest(revision=1, physical=True))
    cases.append(Case("/etcdserverpb.KV/Compact", "physical", ROOT, physical))
    return cases


def lease_cases() -> list[Case]:
    def case(rpc: str, name: str, needs: Any, request: Any, call: Any = _unary) -> Case:
        return Case(f"/etcdserverpb.Lease/{rpc}", name, needs, call(LEASE, rpc, request))

    def of(message: Any, which: str, **more: Any) -> Callable[[Side], Any]:
        return lambda side: message(ID=getattr(side, which), **more)

    cases = [case("LeaseGrant", "", ANY, pb.LeaseGrantRequest(TTL=100))]
    for which, needs in (("lease", ANY), ("own_lease", "k3"), ("foreign_lease", "zz")):
        writes = ANY if needs == ANY else Touched(point("w", needs.encode()))
        reads = ANY if needs == ANY else Touched(point("r", needs.encode()))
        cases += [
            case("LeaseRevoke", which, writes, of(pb.LeaseRevokeRequest, which)),
            case("LeaseKeepAlive", which, writes, of(pb.LeaseKeepAliveRequest, which), _asked),
            case("LeaseTimeToLive", which, ANY, of(pb.LeaseTimeToLiveRequest, which)),
            case("LeaseTimeToLive", f"{which} keys", reads, of(pb.LeaseTimeToLiveRequest, which, keys=True)),
        ]
    everything = Touched(point("r", b"k3"), point("r", b"zz"))
    cases.append(case("LeaseLeases", "", everything, pb.LeaseLeasesRequest()))
    cases.append(case("LeaseRevoke", "unknown", ANY, pb.LeaseRevokeRequest(ID=1)))
    return cases


class Touched(tuple):  # type: ignore[type-arg]
    """The key ranges that a request touches indirectly, through the keys attached to a lease."""

    def __new__(cls, *touches: Touch) -> Touched:
        return super().__new__(cls, touches)


def admin_cases() -> list[Case]:
    def case(service: str, stub: Any, rpc: str, request: Any, needs: Any = ROOT, **more: Any) -> Case:
        call = more.pop("call", _unary)
        return Case(f"/etcdserverpb.{service}/{rpc}", more.pop("name", ""), needs, call(stub, rpc, request), **more)

    alarm = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, alarm=pb.NOSPACE)

    def user(side):
        return pb.AuthUserAddRequest(name=side.name)

    def role(side):
        return pb.AuthRoleAddRequest(name=side.name)

    perm = Permission(key=b"q")
    own = {"own": lambda caller: caller.user == "ann"}
    return [
        case("Cluster", CLUSTER, "MemberList", pb.MemberListRequest(), ANY),
        case("Cluster", CLUSTER, "MemberList", pb.MemberListRequest(linearizable=True), ANY, name="linearizable"),
        Case("/kvstore.v1.Peers/Features", "", OPEN, _unary(PEERS, "Features", peer_pb2.FeaturesRequest())),
        Case("/kvstore.v1.Quotas/List", "", (), _unary(QUOTAS, "List", quota_pb2.ListQuotasRequest())),
        Case("/kvstore.v1.Quotas/Set", "", ROOT, _unary(QUOTAS, "Set", SET_QUOTA)),
        Case("/kvstore.v1.Quotas/Remove", "", ROOT, _unary(QUOTAS, "Remove", REMOVE_QUOTA)),
        Case("/kvstore.v1.Peers/Time", "", ANY, _unary(PEERS, "Time", peer_pb2.TimeRequest())),
        Case("/kvstore.v1.Peers/Access", "", ANY, _unary(PEERS, "Access", peer_pb2.AccessRequest())),
        Case(
            "/kvstore.v1.Peers/SetAccess", "", ROOT, _unary(PEERS, "SetAccess", AccessSettings(workers_need_write=True))
        ),
        Case("/kvstore.v1.Peers/List", "", ANY, _unary(PEERS, "List", peer_pb2.ListPeersRequest())),
        Case("/kvstore.v1.History/Budget", "", ANY, _unary(HISTORY, "Budget", history_pb2.HistoryBudgetRequest())),
        Case("/kvstore.v1.History/Digest", "", ALL_KEYS, _unary(HISTORY, "Digest", DIGEST)),
        Case("/kvstore.v1.History/Erase", "", ROOT, _unary(HISTORY, "Erase", ERASE)),
        Case("/kvstore.v1.History/Erasures", "", ROOT, _unary(HISTORY, "Erasures", history_pb2.ErasuresRequest())),
        Case("/kvstore.v1.History/Budget", "change", ROOT, _unary(HISTORY, "Budget", BUDGET)),
        Case("/kvstore.v1.History/Budget", "unread", ROOT, _unary(HISTORY, "Budget", UNREAD_LIMIT)),
        Case("/kvstore.v1.History/Budget", "keep", ROOT, _unary(HISTORY, "Budget", KEEP)),
        Case("/kvstore.v1.History/Budget", "stop keeping", ROOT, _unary(HISTORY, "Budget", STOP_KEEPING)),
        Case("/kvstore.v1.Peers/SetVoters", "", ROOT, _unary(PEERS, "SetVoters", peer_pb2.SetVotersRequest())),
        Case("/kvstore.v1.Peers/Invite", "", ROOT, _unary(PEERS, "Invite", peer_pb2.InviteRequest())),
        Case("/kvstore.v1.Peers/CorrectTime", "", ROOT, _unary(PEERS, "CorrectTime", peer_pb2.CorrectTimeRequest())),
        Case(
            "/kvstore.v1.Peers/RaiseFeatureLevel",
            "",
            ROOT,
            _unary(PEERS, "RaiseFeatureLevel", peer_pb2.RaiseFeatureLevelRequest()),
        ),
        Case("/kvstore.v1.Peers/Backup", "", ROOT, _first(PEERS, "Backup", peer_pb2.BackupRequest())),
        Case("/kvstore.v1.Peers/Top", "", ROOT, _unary(PEERS, "Top", peer_pb2.TopRequest())),
        Case("/kvstore.v1.Peers/Check", "", ROOT, _unary(PEERS, "Check", peer_pb2.CheckRequest())),
        Case("/kvstore.v1.Peers/Repair", "nobody", ROOT, _unary(PEERS, "Repair", peer_pb2.RepairRequest(member=1))),
        case("Cluster", CLUSTER, "MemberAdd", pb.MemberAddRequest(peerURLs=["http://p:1"])),
        case("Cluster", CLUSTER, "MemberRemove", pb.MemberRemoveRequest(ID=1)),
        case("Cluster", CLUSTER, "MemberUpdate", pb.MemberUpdateRequest(ID=1, peerURLs=["nonsense"])),
        case("Cluster", CLUSTER, "MemberPromote", pb.MemberPromoteRequest(ID=1)),
        case("Maintenance", MAINTENANCE, "Alarm", pb.AlarmRequest(), ANY, name="get"),
        case("Maintenance", MAINTENANCE, "Alarm", alarm, name="deactivate"),
        case("Maintenance", MAINTENANCE, "Status", pb.StatusRequest(), ANY),
        case("Maintenance", MAINTENANCE, "Defragment", pb.DefragmentRequest()),
        case("Maintenance", MAINTENANCE, "Hash", pb.HashRequest()),
        case("Maintenance", MAINTENANCE, "HashKV", pb.HashKVRequest()),
        case("Maintenance", MAINTENANCE, "Snapshot", pb.SnapshotRequest(), call=_first),
        case("Maintenance", MAINTENANCE, "MoveLeader", pb.MoveLeaderRequest(targetID=1)),
        case("Maintenance", MAINTENANCE, "Downgrade", pb.DowngradeRequest(version="3.5.0")),
        case("Auth", AUTH, "AuthStatus", pb.AuthStatusRequest(), OPEN),
        case("Auth", AUTH, "Authenticate", pb.AuthenticateRequest(name="ann", password="wrong"), OPEN),
        case("Auth", AUTH, "AuthEnable", pb.AuthEnableRequest()),
        case("Auth", AUTH, "AuthDisable", pb.AuthDisableRequest()),
        case("Auth", AUTH, "UserAdd", user),
        case("Auth", AUTH, "UserGet", pb.AuthUserGetRequest(name="ann"), name="ann", **own),
        case("Auth", AUTH, "UserGet", pb.AuthUserGetRequest(name="root"), name="root"),
        case("Auth", AUTH, "UserGet", pb.AuthUserGetRequest(), name="nobody"),
        case("Auth", AUTH, "UserList", pb.AuthUserListRequest()),
        case("Auth", AUTH, "UserDelete", pb.AuthUserDeleteRequest(name="missing")),
        case("Auth", AUTH, "UserChangePassword", pb.AuthUserChangePasswordRequest(name="missing", password="x")),
        case("Auth", AUTH, "UserGrantRole", pb.AuthUserGrantRoleRequest(user="missing", role="own")),
        case("Auth", AUTH, "UserRevokeRole", pb.AuthUserRevokeRoleRequest(name="missing", role="own")),
        case("Auth", AUTH, "RoleAdd", role),
        case("Auth", AUTH, "RoleGet", pb.AuthRoleGetRequest(role="own"), name="ann's", **own),
        case("Auth", AUTH, "RoleGet", pb.AuthRoleGetRequest(role="root"), name="root"),
        case("Auth", AUTH, "RoleList", pb.AuthRoleListRequest()),
        case("Auth", AUTH, "RoleDelete", pb.AuthRoleDeleteRequest(role="missing")),
        case("Auth", AUTH, "RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name="missing", perm=perm)),
        case("Auth", AUTH, "RoleRevokePermission", pb.AuthRoleRevokePermissionRequest(role="missing", key=b"q")),
    ]


def recipe_cases() -> list[Case]:
    """Return the cases for Lock and Election. There is no contender under kq/, and there is a leader under kp/."""
    prefix = ("r", b"kp/", b"kp0")
    key = b"kp/1"
    both = (("r", b"kq/", b"kq0"), ("w", b"kq/", b"kq0"))
    leader = election.LeaderKey(name=b"kp", key=key, rev=1, lease=0)

    def case(service: str, stub: Any, rpc: str, request: Any, needs: Any, call: Any = _unary) -> Case:
        return Case(f"/{service}/{rpc}", "", needs, call(stub, rpc, request), unknown=True)

    queue = "v3lockpb.Lock"
    one = "v3electionpb.Election"
    return [
        case(queue, LOCK, "Lock", lambda side: lock.LockRequest(name=b"kq", lease=side.lease), both),
        case(queue, LOCK, "Unlock", lock.UnlockRequest(key=key), (point("w", key),)),
        case(one, ELECTION, "Campaign", lambda side: election.CampaignRequest(name=b"kq", lease=side.lease), both),
        case(
            one,
            ELECTION,
            "Proclaim",
            lambda side: election.ProclaimRequest(
                leader=election.LeaderKey(name=b"kp", key=key, rev=1, lease=side.lease), value=b"v"
            ),
            (point("r", key), point("w", key)),
        ),
        case(one, ELECTION, "Leader", election.LeaderRequest(name=b"kp"), (prefix,)),
        case(one, ELECTION, "Observe", election.LeaderRequest(name=b"kp"), (prefix,), _first),
        case(one, ELECTION, "Resign", election.ResignRequest(leader=leader), (point("r", key), point("w", key))),
    ]


async def _complete_many(channel: Any, metadata: Any, side: Side) -> None:
    end = tasks.TaskCompleteRequest(id="nobody", token=1, tasks=[NEW_TASK])
    together = tasks.TaskCompleteManyRequest(attempts=[end])
    [found] = (await _unary(TASKS, "CompleteMany", together)(channel, metadata, side)).attempts
    raise KvError(Code(found.code), found.error)


def task_cases() -> list[Case]:
    """Return the cases for the queue `q`. Submitting needs write permission for its key, listing read, working both."""

    def case(rpc: str, name: str, needs: Any, request: Any, call: Any = _unary) -> Case:
        return Case(f"/kvstore.v1.Tasks/{rpc}", name, needs, call(TASKS, rpc, request))

    def of_a_task(rpc: str, needs: Any, request: Any, task: tasks.Task = NEW_TASK) -> Case:
        async def call(channel: Any, metadata: Any, side: Side) -> Any:
            made = await side.root(TASKS, "Submit", tasks.TaskSubmitRequest(tasks=[task]))
            return await _unary(TASKS, rpc, request(id=made.ids[0]))(channel, metadata, side)

        return Case(f"/kvstore.v1.Tasks/{rpc}", "of a task", needs, call)

    write = point("w", QUEUE)
    read = point("r", QUEUE)
    put = pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=b"k1"))])
    schedule = tasks.TaskSchedule(name="s", every_ms=3_600_000, task=tasks.Task(queue="q"))

    async def delete_schedule(channel: Any, metadata: Any, side: Side) -> Any:
        await side.root(TASKS, "SetSchedule", tasks.TaskSetScheduleRequest(schedule=schedule))
        delete = tasks.TaskDeleteScheduleRequest(name="s")
        return await _unary(TASKS, "DeleteSchedule", delete)(channel, metadata, side)

    def of_keys(key: bytes) -> tasks.TaskSetSubscriptionRequest:
        return tasks.TaskSetSubscriptionRequest(subscription=tasks.Subscription(name="s", key=key))

    async def delete_subscription(channel: Any, metadata: Any, side: Side) -> Any:
        await side.root(TASKS, "SetSubscription", of_keys(b"k1"))
        delete = tasks.TaskDeleteSubscriptionRequest(name="s")
        return await _unary(TASKS, "DeleteSubscription", delete)(channel, metadata, side)

    async def work(queue: str, channel: Any, metadata: Any, side: Side) -> Any:
        """Open a Work stream with a new lease, because a worker's lease belongs to the worker's user."""
        await side.root(TASKS, "SetSubscription", of_keys(b"zz"))
        lease = await side.root(LEASE, "LeaseGrant", pb.LeaseGrantRequest(TTL=600))
        request = tasks.TaskWorkRequest(worker=lease.ID, queues=[queue])
        return await _asked(TASKS, "Work", request)(channel, metadata, side)

    move = point("w", SUBSCRIPTION)
    put_foreign = pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=b"zz"))])
    return [
        case("Submit", "plain", (write,), tasks.TaskSubmitRequest(tasks=[NEW_TASK])),
        case("Submit", "with a put", (write, point("w", b"k1")), tasks.TaskSubmitRequest(tasks=[NEW_TASK], txn=put)),
        case(
            "Submit",
            "with another's put",
            (write, point("w", b"zz")),
            tasks.TaskSubmitRequest(tasks=[NEW_TASK], txn=put_foreign),
        ),
        case("Complete", "nobody's", (), tasks.TaskCompleteRequest(id="nobody", token=1)),
        case("Complete", "and go on", (write,), tasks.TaskCompleteRequest(id="nobody", token=1, tasks=[NEW_TASK])),
        Case("/kvstore.v1.Tasks/CompleteMany", "and go on", (write,), _complete_many),
        case("Fail", "nobody's", (), tasks.TaskFailRequest(id="nobody", token=1)),
        of_a_task("Cancel", (write,), tasks.TaskCancelRequest),
        of_a_task("Retry", (write,), tasks.TaskRetryRequest),
        of_a_task("Get", (read,), tasks.TaskGetRequest),
        of_a_task("Journal", (read,), tasks.TaskJournalRequest, NEW_RUN),
        case("List", "one queue", (read,), tasks.TaskListRequest(queue="q")),
        case("List", "all", (), tasks.TaskListRequest()),
        case("List", "newest first", (), tasks.TaskListRequest(newest_first=True)),
        case("Names", "", (), tasks.TaskNamesRequest()),
        case("Queues", "", (), tasks.TaskQueuesRequest()),
        case("SetQueue", "", ROOT, tasks.TaskSetQueueRequest(name="q")),
        case("Schedules", "", (), tasks.TaskSchedulesRequest()),
        case("SetSchedule", "", (write,), tasks.TaskSetScheduleRequest(schedule=schedule)),
        Case("/kvstore.v1.Tasks/DeleteSchedule", "", (write,), delete_schedule),
        case("Subscriptions", "", (), tasks.TaskSubscriptionsRequest()),
        case("SetSubscription", "of own keys", (move, point("r", b"k1")), of_keys(b"k1")),
        case("SetSubscription", "of foreign keys", (move, point("r", b"zz")), of_keys(b"zz")),
        Case("/kvstore.v1.Tasks/DeleteSubscription", "", (move,), delete_subscription),
        case(
            "SetOrderedSubscription",
            "",
            (point("w", b"kvstore/subscriptions/ordered"), point("r", b"zz")),
            tasks.TaskSetSubscriptionRequest(subscription=tasks.Subscription(name="ordered", key=b"zz")),
        ),
        case(
            "AddDeadLetter",
            "nobody's",
            (point("r", b"kvstore/subscriptions/nobody"), point("w", b"kvstore/subscriptions/nobody")),
            tasks.TaskAddDeadLetterRequest(name="nobody", place={"revision": 2}),
        ),
        case(
            "SkipPruned",
            "nobody's",
            (point("r", b"kvstore/subscriptions/nobody"), point("w", b"kvstore/subscriptions/nobody")),
            tasks.TaskSkipPrunedRequest(name="nobody"),
        ),
        Case(
            "/kvstore.v1.Tasks/Work",
            "of foreign keys",
            (point("r", SUBSCRIPTION), move, point("r", b"zz")),
            partial(work, "kvstore/subscription/s"),
        ),
        Case("/kvstore.v1.Tasks/Work", "", (read, write), partial(work, "q")),
    ]


def health_cases() -> list[Case]:
    def health(rpc: str) -> str:
        return f"/grpc.health.v1.Health/{rpc}"

    from grpc_health.v1.health_pb2 import HealthListRequest

    return [
        Case(health("Check"), "", OPEN, _unary(HealthStub, "Check", HealthCheckRequest())),
        Case(health("List"), "", OPEN, _unary(HealthStub, "List", HealthListRequest())),
        Case(health("Watch"), "", OPEN, _first(HealthStub, "Watch", HealthCheckRequest())),
    ]


CASES: Final = [
    *kv_cases(),
    *keys_cases(),
    *lease_cases(),
    *admin_cases(),
    *recipe_cases(),
    *task_cases(),
    *health_cases(),
]


async def set_up(root: Callable[[Any, str, Any], Awaitable[Any]], password: str) -> None:
    """Create root, the users and roles of GRANTS, and some keys. Call it while authentication is off."""
    await root(AUTH, "UserAdd", pb.AuthUserAddRequest(name="root", password=password))
    await root(AUTH, "RoleAdd", pb.AuthRoleAddRequest(name="root"))
    await root(AUTH, "UserGrantRole", pb.AuthUserGrantRoleRequest(user="root", role="root"))
    for user, roles in GRANTS.items():
        await root(AUTH, "UserAdd", pb.AuthUserAddRequest(name=user, password=password))
        for role, permissions in roles.items():
            await root(AUTH, "RoleAdd", pb.AuthRoleAddRequest(name=role))
            for kind, key, end in permissions:
                perm = Permission(permType=kind, key=key, range_end=end)
                await root(AUTH, "RoleGrantPermission", pb.AuthRoleGrantPermissionRequest(name=role, perm=perm))
            await root(AUTH, "UserGrantRole", pb.AuthUserGrantRoleRequest(user=user, role=role))
    await root(AUTH, "AuthEnable", pb.AuthEnableRequest())


async def before_cell(side: Side) -> None:
    """Recreate the keys and leases that the previous cell may have removed, and enable authentication again."""
    await side.root(AUTH, "AuthEnable", pb.AuthEnableRequest())

    async def revoke(lease: int) -> None:
        with contextlib.suppress(KvError):  # the previous cell may have revoked the lease
            await side.root(LEASE, "LeaseRevoke", pb.LeaseRevokeRequest(ID=lease))

    await asyncio.gather(*(revoke(old) for old in (side.lease, side.own_lease, side.foreign_lease) if old))
    granted = await asyncio.gather(*(side.root(LEASE, "LeaseGrant", pb.LeaseGrantRequest(TTL=1000)) for _ in range(3)))
    side.lease, side.own_lease, side.foreign_lease = (one.ID for one in granted)
    side.name = f"new{next(side.numbers)}"
    keys = ((b"k1", 0), (b"k3", side.own_lease), (b"zz", side.foreign_lease), (b"kp/1", 0))
    await asyncio.gather(
        *(side.root(KV, "Put", pb.PutRequest(key=key, value=b"v", lease=lease)) for key, lease in keys)
    )
