"""Checks that all responses to clients and watchers are consistent with the log that the members have applied.

Truth replays that log through the reference model of the store's tests. It gives the effect and the expected response
of each request, and the state of every key at every revision. These functions compare it with the actual responses:

    check_requests      An acknowledged request took effect once, with that response. A request with an unknown outcome
                        took effect at most once, and a rejected request never.
    check_reads         A read returns the model's state at the revision in its header.
    check_order         The order of revisions agrees with real time.
    check_linearizable  Each key is linearizable, whatever the headers say.
    check_watch_logs    Each watch has the nine properties listed in tests/support/consistency/watches.py.
"""

from collections import defaultdict
from contextlib import suppress
from typing import Any, Final

from kvstore.common.idempotency import RETENTION_MS
from kvstore.errors import COMPACTED, FUTURE_REVISION, KvError
from kvstore.pb import history_pb2, keys_pb2, kv_pb2
from kvstore.pb import rpc_pb2 as pb
from kvstore.state.apply.run_parser import runs_of
from kvstore.state.command import decode_batch
from raft.types import Entry, EntryKind
from tests.kvstore.state.model import Keys, Model
from tests.kvstore.state.ttl_model import TtlModel
from tests.sim.member.records import Asked
from tests.support.consistency.checkers import _Answers
from tests.support.consistency.history import Outcome

_WRITES: Final = ("Put", "DeleteRange", "Compact", "Increment", "Expire", "Submit")
KEY_AT: Final = 12  # the offset of the idempotency key in an idempotency tag


class Truth:
    """The result of replaying the committed log."""

    def __init__(self, log: dict[int, Entry]) -> None:
        self.complaints: list[str] = []
        self.model = TtlModel()
        self.done: dict[str, list[Any]] = defaultdict(list)  # request ID: its result, each time it took effect
        self.origin: dict[int, str] = {}  # revision -> request id
        self.granted: set[int] = set()
        # By lease: each time it was revoked or expired, as (log index, whether it expired)
        self.lease_ends: dict[int, list[tuple[int, bool]]] = defaultdict(list)
        self.requests = 0
        self.repeated = 0
        self.stale_revokes = 0
        self.repeated_keys = 0
        self.compare_and_sets = 0  # conditional puts that qualify for apply's fast path
        self._keys: set[str] = set()
        self._time = 0
        seen: dict[int, tuple[int, int]] = {}
        indexes = sorted(log)
        missing = [index for index in range(1, len(indexes)) if index not in log]
        if missing:
            self.complaints.append(f"nobody applied the entries {missing[:5]}")
        for index in indexes:
            if log[index].kind == EntryKind.COMMAND:
                batch = decode_batch(log[index].data)
                self.compare_and_sets += sum([len(run.conditions) for run in runs_of(log[index].data)])
                self._time = self.model.now = max(self._time, batch.time)
                for request in batch.requests:
                    self._add(request, seen, log[index])

    def _add(self, request: Any, seen: dict[int, tuple[int, int]], entry: Entry) -> None:
        self.requests += 1
        identity = (request.boot, request.sequence)
        if identity <= seen.get(request.member, (0, 0)):
            self.repeated += 1
            return
        seen[request.member] = identity
        key = request.idempotency_tag[KEY_AT:].decode()
        if key and not self._is_new(key):
            return
        request_id = request.request_id or key or _value_of(request)
        op = request.WhichOneof("op")
        if op == "lease_grant":
            self._grant(request.lease_grant)
        elif op == "lease_revoke":
            self._revoke(request.lease_revoke, entry)
        elif op == "keys_expiry":
            self.model.apply(request.keys_expiry)
        # The txn applies even if a submitted task is a duplicate, since duplicates are only skipped.
        elif request.task.submit.HasField("keys_txn"):
            request = type(request)(keys={"request_txn": request.task.submit.keys_txn})
            op = "keys"
        if op not in ("put", "delete_range", "txn", "compaction", "keys"):
            return
        before = self.model.revision
        answer: Any
        try:
            answer = self.model.apply(getattr(request, op))
        except KvError as error:
            answer = error
        self.done[request_id].append(answer)
        if self.model.revision > before:
            self.origin[self.model.revision] = request_id

    def _is_new(self, key: str) -> bool:
        """Return whether a request with this idempotency key takes effect. The model never prunes a key."""
        if key[0] == "@" and abs(int(key[1:13], 16) // RETENTION_MS - self._time // (RETENTION_MS * 1_000_000)) > 1:
            return False
        if key in self._keys:
            self.repeated_keys += 1
            return False
        self._keys.add(key)
        return True

    def _grant(self, request: pb.LeaseGrantRequest) -> None:
        with suppress(KvError):
            self.model.apply(request)
            self.granted.add(request.ID)

    def _revoke(self, revoke: Any, entry: Entry) -> None:
        """Apply a revocation. An expiry is ignored unless it is logged in the term in which it was proposed (S-58)."""
        if revoke.term and revoke.term != entry.term:
            self.stale_revokes += 1
            return
        for lease in revoke.ids:
            with suppress(KvError):
                self.model.apply(pb.LeaseRevokeRequest(ID=lease))
                self.lease_ends[lease].append((entry.index, bool(revoke.term)))

    @property
    def last_revision(self) -> int:
        return self.model.revision

    def events_of(self, revision: int) -> list[kv_pb2.Event]:
        return self.model.events.get(revision, [])

    def key_at(self, key: bytes, revision: int) -> kv_pb2.KeyValue | None:
        return self.at(revision).get(key)

    def at(self, revision: int) -> Keys:
        return self.model.past[min(revision, self.model.revision)]


def _value_of(request: Any) -> str:
    """Identify a Kubernetes-style txn, which has no request ID, by the value that it puts."""
    return str(request.txn.success[0].request_put.value.decode()) if request.txn.success else ""


def check_requests(operations: list[Asked], truth: Truth) -> list[str]:
    complaints = list(truth.complaints)
    for asked in operations:
        done = truth.done.get(asked.request_id, [])
        if len(done) > 1:
            complaints.append(f"took effect {len(done)} times: {asked}")
        if asked.outcome is Outcome.FAILED:
            if done and done[-1] != asked.error:
                complaints.append(f"refused, but the log has it with {done[-1]}: {asked}")
        elif asked.outcome is Outcome.OK and _is_write(asked):
            if not done:
                complaints.append(f"acknowledged, but not in the log: {asked}")
            elif isinstance(done[-1], KvError) or _bare(done[-1]) != _bare(asked.response):
                complaints.append(f"answered {asked.response}, the model {done[-1]}: {asked}")
            elif not isinstance(done[-1], pb.CompactionResponse) and done[-1].header.revision != asked.revision:
                complaints.append(f"the model says revision {done[-1].header.revision}: {asked}")
    known = {asked.request_id for asked in operations}
    strangers = [request_id for request_id in truth.done if request_id not in known]
    if strangers:
        complaints.append(f"nobody asked for {strangers[:5]}")
    return complaints


def _is_write(asked: Asked) -> bool:
    if asked.method == "Txn":
        return asked.kind != "read txn"
    return asked.method in _WRITES


def _bare(response: Any) -> Any:
    """Return a copy of the response without its header, and without the headers of nested txn responses."""
    response = getattr(response, "keys_txn", response)
    copy = type(response)()
    copy.CopyFrom(response)
    copy.ClearField("header")
    if isinstance(copy, pb.TxnResponse | keys_pb2.KeysTxnResponse):
        for part in copy.responses:
            kind = part.WhichOneof("response")
            bare = _bare(getattr(part, kind))
            getattr(part, kind).CopyFrom(bare)
    return copy


def check_reads(operations: list[Asked], truth: Truth) -> list[str]:
    complaints = []
    model = truth.model
    compacted = model.compacted
    model.compacted = 0
    hashes: dict[tuple[int, int], Asked] = {}
    for asked in operations:
        if asked.outcome is not Outcome.OK:
            continue
        revision = asked.revision
        if revision > model.revision:
            complaints.append(f"a revision that is not there, the last is {model.revision}: {asked}")
        elif asked.method == "Range":
            request = pb.RangeRequest()
            request.CopyFrom(asked.request)
            if request.revision > revision:
                complaints.append(f"a header older than what it tells: {asked}")
                continue
            request.revision = request.revision or revision
            expected = model.range(request)
            if _bare(expected) != _bare(asked.response):
                complaints.append(f"read {asked.response}, the model {expected}: {asked}")
        elif asked.kind == "read txn":
            expected_txn = _txn_at(model, asked.request, revision)
            if _bare(expected_txn) != _bare(asked.response):
                complaints.append(f"read {asked.response}, the model {expected_txn}: {asked}")
        elif asked.method == "HashKV":
            key = (asked.response.hash_revision, asked.response.compact_revision)
            other = hashes.setdefault(key, asked)
            if other.response.hash != asked.response.hash:
                complaints.append(f"hashes of {key} differ: {other} {asked}")
    model.compacted = compacted
    return complaints + _read_errors(operations)


def _txn_at(model: Model, request: pb.TxnRequest, revision: int) -> pb.TxnResponse:
    keys = model.keys
    newest = model.revision
    model.keys = model.past[revision]
    model.revision = revision
    model.changes = []
    try:
        return model.txn(request)
    finally:
        model.keys = keys
        model.revision = newest


def _read_errors(operations: list[Asked]) -> list[str]:
    """Check read errors.

    "compacted" is valid only if a compaction was requested. "future revision" is valid only if no client has seen the
    revision yet.
    """
    complaints = []
    answers = _Answers([one for one in operations if one.outcome is Outcome.OK])
    compactions = [one for one in operations if one.method == "Compact"]
    for asked in operations:
        if asked.method != "Range" or asked.error is None:
            continue
        revision = asked.request.revision
        if asked.error == COMPACTED and not any(
            one.request.revision > revision and one.invoked <= asked.returned for one in compactions
        ):
            complaints.append(f"compacted by nobody: {asked}")
        newest = answers.newest_before(asked.invoked)
        if asked.error == FUTURE_REVISION and not asked.request.serializable and revision <= newest:
            complaints.append(f"{newest} had been answered: {asked}")
    return complaints


def check_order(operations: list[Asked], truth: Truth) -> list[str]:
    complaints = []
    done = [one for one in operations if one.outcome is Outcome.OK and one.revision]
    answers = _Answers(done)
    by_id = {one.request_id: one for one in operations}
    for asked in done:
        unbounded = asked.stale and not asked.age_max
        newest = 0 if unbounded else answers.newest_before(asked.invoked - asked.age_max)
        own = truth.origin.get(asked.revision) == asked.request_id
        if asked.revision < newest or (own and asked.revision == newest):
            complaints.append(f"revision {newest} was answered before this began: {asked}")
        origin = by_id.get(truth.origin.get(asked.revision, ""))
        if origin is not None and origin.invoked > asked.returned:
            complaints.append(f"told of revision {asked.revision} before it was asked for: {asked}")
    return complaints


def history_changes(data: bytes) -> list[history_pb2.Change]:
    """Decode the changes in the responses of a History/Read stream."""
    changes: list[history_pb2.Change] = []
    while data:
        size = int.from_bytes(data[:4], "big")
        changes += history_pb2.ReadHistoryResponse.FromString(data[4 : 4 + size]).changes
        data = data[4 + size :]
    return changes
