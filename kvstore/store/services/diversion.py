"""Diverts clients, which means refusing their calls with an error that makes them try another member.

A member diverts clients while it is *unfit*, that is, in one of three conditions (raft/fitness/rule.py):

    stalled      This member makes no progress, but the other members are known to work. Every call and stream that
                 needs the cluster gets Unavailable, except while this member is still starting. Its connection is
                 then closed, because some clients, and all TCP load balancers, choose a member only when they connect.
    leaderless   The other members may have no leader either, so callers wait, as in etcd. Only callers with the
                 metadata `hasleader` (etcd's WithRequireLeader) get the error "no leader". Their new calls get that
                 error even during an election.
    slow         Callers are served, since they may know no other member.

A caller with the metadata FAILOVER can go elsewhere, so it is refused in all three conditions, also during startup.

A stalled member also closes its open streams, and the calls that were already waiting time out at once. etcd's Go
client gets the error "there is no connection available", and repeats a write by itself. With `--rpc=grpcio`, the member
refuses gRPC calls but cannot close their connections. A leaderless member sends "no leader" also on the open streams of
clients that have sent `hasleader`.

A member whose store is below the lowest feature level that it serves (store/levels/floor.py) diverts every
caller, except for logins, an operator's calls and serializable reads of keys. A new member is below that level until it
has applied the cluster's first entry.

A member that is isolated because its data is wrong (operations/consistency/isolation.py) diverts every caller, except
for logins and an operator's calls other than backups. It closes its open streams too.

A member that is throttled to more than a tenth of a core is busy, not unfit. One that is still catching up after a
restart lets etcd's clients wait, and fails /readyz.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple, final

from google.protobuf import message_factory
from google.protobuf.message import DecodeError

from kvstore.common.reserved import FAILOVER
from kvstore.common.rpcs import Trait, with_trait
from kvstore.errors import DIVERTED, GO_DIVERTED, NO_LEADER, Code, KvError
from kvstore.pb import POOL
from kvstore.pb.rpc_pb2 import TxnRequest
from kvstore.rpc.server.base import Caller
from kvstore.rpc.server.rate_limits import Sender
from kvstore.store.levels.floor import Floor
from kvstore.store.replica import Replica
from kvstore.store.services.kv import MAX_STALENESS, is_serializable
from kvstore.store.space.alarms import Alarms
from kvstore.store.state.cluster.alarms import ISOLATED
from raft.fitness.rule import Condition, Fitness

# Keys of a caller's metadata.
REQUIRE_LEADER: Final = "hasleader"
GO_CLIENT: Final = "client-api-version"  # etcd's Go client sends this with each call

RANGE: Final = "/etcdserverpb.KV/Range"
TXN: Final = "/etcdserverpb.KV/Txn"
AUTHENTICATE: Final = "/etcdserverpb.Auth/Authenticate"

OPERATOR_METHODS: Final = with_trait(Trait.OPERATOR)  # these calls are never diverted
BACKUP_METHODS: Final = frozenset({"/etcdserverpb.Maintenance/Snapshot", "/kvstore.v1.Peers/Backup"})
SERVED_IF_ISOLATED: Final = frozenset({AUTHENTICATE, *OPERATOR_METHODS}) - BACKUP_METHODS
ENDLESS_STREAMS: Final = with_trait(Trait.ENDLESS)  # all other streams can finish without the cluster

Close = Callable[[KvError], None]


class _OpenStream(NamedTuple):
    method: str
    caller: Sender
    close: Close


@final
class FitnessDiversion:
    """Implements the RPC server's `Diversion` protocol, which sets the names of the public methods.

    While `is_on`, the RPC server asks for a `refusal` of each new call. It runs streams inside `watching`.
    """

    def __init__(self, replica: Replica, alarms: Alarms, floor: Floor) -> None:
        self._replica = replica
        self._floor = floor
        self._is_isolated = alarms.is_isolated.is_set
        self._is_fit = True  # the result of the last fitness check
        # Whether this member has ever been ready and made progress. Until then, a stall counts as part of the startup.
        self._has_started = False
        self._streams: dict[object, _OpenStream] = {}
        replica.node.on_fitness.append(self._on_fitness_check)

    # New calls

    @property
    def is_on(self) -> bool:
        """Whether any call may be refused, because this member is unfit, isolated, leaderless or below the floor."""
        return self._is_isolated() or not (self._is_fit and self._replica.has_leader and self._floor.is_reached)

    def refusal(self, method: str, caller: Sender, request: bytes) -> KvError | None:
        """Return the error that sends this caller to another member, or None if the call is served here."""
        if not self.is_on:
            return None
        if self._is_isolated() and not _is_served_if_isolated(method, caller):
            caller.hang_up()
            return self._unavailable_error(caller, ISOLATED)
        if not self._floor.is_reached and not _is_served_below_floor(method, request):
            caller.hang_up()
            return GO_DIVERTED if caller.text(GO_CLIENT) else self._floor.refusal()
        condition = self._replica.node.fitness.condition
        if self._is_diverted(condition, caller) and not self._is_always_served(method, caller, request):
            if condition is Condition.STALLED:
                caller.hang_up()
            return self._unavailable_error(caller, self._replica.node.fitness.problem)

        is_leaderless = condition is Condition.LEADERLESS or not self._replica.has_leader
        requires_leader = caller.text(REQUIRE_LEADER) == "true"  # as in etcd, any other value means waiting
        return NO_LEADER if is_leaderless and requires_leader else None

    def _is_diverted(self, condition: Condition, caller: Caller) -> bool:
        """Whether this caller gets Unavailable in this condition."""
        can_fail_over = bool(caller.text(FAILOVER))
        if condition is Condition.STALLED:
            return can_fail_over or self._has_started
        if condition is Condition.LEADERLESS:
            # etcd's own option takes precedence over FAILOVER. `refusal` then decides by the option's value.
            has_leader_option = bool(caller.text(REQUIRE_LEADER))
            return can_fail_over and not has_leader_option
        if condition is Condition.SLOW:
            return can_fail_over
        return False

    def _unavailable_error(self, caller: Caller, problem: str) -> KvError:
        """Return the Unavailable error that makes this caller's client try another member.

        It must not be "no leader", which makes etcd's clients abandon a watch instead of resuming it.
        """
        if caller.text(GO_CLIENT):  # this client retries a write only after errors with certain texts
            return GO_DIVERTED
        return KvError(Code.UNAVAILABLE, f"{DIVERTED}{self._replica.config.name} is {problem}")

    def _is_always_served(self, method: str, caller: Sender, request: bytes) -> bool:
        if method in OPERATOR_METHODS or caller.is_inner:  # a member's calls to itself have nowhere else to go
            return True
        if _accepts_stale_data(method, request):
            return True
        return method == RANGE and self._is_fresh_enough(caller)

    def _is_fresh_enough(self, caller: Caller) -> bool:
        """Whether the caller accepts a read that is as stale as this member may be."""
        try:
            bound_ms = int(caller.text(MAX_STALENESS))
        except ValueError:  # the caller has given no valid bound
            return False
        return 1000 * self._replica.reads.staleness(self._replica.now()) <= bound_ms

    # Open streams

    def ends(self, method: str) -> bool:
        """Whether streams of this method are closed when the member becomes unfit."""
        return method in ENDLESS_STREAMS

    @contextmanager
    def watching(self, method: str, caller: Sender, close: Close) -> Iterator[None]:
        """Keep track of an open stream, to close it if the member becomes unfit."""
        key = object()  # identifies this stream
        if self.ends(method):
            self._streams[key] = _OpenStream(method, caller, close)
        try:
            yield
        finally:
            self._streams.pop(key, None)

    def _on_fitness_check(self, fitness: Fitness) -> None:
        self._is_fit = fitness.condition is Condition.FIT
        if fitness.makes_progress and self._replica.published.is_set():  # `published` means ready for clients
            self._has_started = True
        if not self._is_fit or self._is_isolated():
            self._close_streams()

    def _close_streams(self) -> None:
        for key, stream in list(self._streams.items()):
            # Treat the stream like a new call. Its empty request does not ask for stale data.
            error = self.refusal(stream.method, stream.caller, request=b"")
            if error is not None:
                self._streams.pop(key, None)
                stream.close(error)


def _is_served_if_isolated(method: str, caller: Sender) -> bool:
    # A call that waits for a lock fails here, and must withdraw its key. That key would block the other contenders.
    return method in SERVED_IF_ISOLATED or (method == TXN and caller.is_inner)


def _is_served_below_floor(method: str, request: bytes) -> bool:
    return (
        method in OPERATOR_METHODS
        or method == AUTHENTICATE
        or (method == RANGE and _accepts_stale_data(method, request))
    )


def _accepts_stale_data(method: str, request: bytes) -> bool:
    """Return whether the request, of whatever type, asks for a serializable read."""
    try:
        # The path "/etcdserverpb.KV/Range" becomes the name "etcdserverpb.KV.Range".
        descriptor = POOL.FindMethodByName(method[1:].replace("/", "."))
        message = message_factory.GetMessageClass(descriptor.input_type).FromString(request)
    except KeyError, DecodeError:
        return False
    if isinstance(message, TxnRequest):
        return is_serializable(message)
    return getattr(message, "serializable", False)
