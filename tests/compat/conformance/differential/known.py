"""The complete table of allowed differences from etcd. Where its versions differ, kvstore mostly follows the newest.

A row with `fits` accepts an observed difference. A row without it describes a request that the runner does not compare,
or sends only to kvstore. `Coverage.excused` counts both kinds.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import Message

from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.v3election_pb2 import CampaignRequest, ProclaimRequest
from kvstore.pb.v3lock_pb2 import LockRequest
from tests.compat.conformance.differential.cases import MEMBER, OWN_PEER_URL, PEER_URLS
from tests.compat.conformance.differential.sides import is_late
from tests.compat.suites.modules import ETCD

OLD: Final = ("3.4.23",)
BOTH: Final = ("3.4.23", "3.5.1")
NEW: Final = (ETCD,)
ALL: Final = (*BOTH, *NEW)
COMPACTED: Final = "OUT_OF_RANGE: etcdserver: mvcc: required revision has been compacted"
NO_SPACE: Final = "RESOURCE_EXHAUSTED: etcdserver: mvcc: database space exceeded"
FUTURE: Final = "OUT_OF_RANGE: etcdserver: mvcc: required revision is a future revision"
REFUSALS_OF_TXN: Final = {  # errors that a txn's operations can cause
    COMPACTED,
    FUTURE,
    "INVALID_ARGUMENT: etcdserver: key not found",
    "NOT_FOUND: etcdserver: requested lease not found",
}
GOOD_URLS: Final = {*PEER_URLS, OWN_PEER_URL}


@dataclass(frozen=True)
class Seen:
    """A request and both servers' responses to it, as text."""

    call: str
    message: Message
    etcd: str
    ours: str
    compact_revision: int


@dataclass(frozen=True)
class Known:
    what: str
    etcd: str
    we: str
    references: tuple[str, ...] = BOTH
    fits: Callable[[Seen], bool] | None = None
    ends: bool = False  # the servers' states diverge here, so the rest of the case is skipped


def _txn_refused_otherwise(seen: Seen) -> bool:
    return isinstance(seen.message, pb.TxnRequest) and {seen.etcd, seen.ours} <= REFUSALS_OF_TXN


def _same_without(pattern: str, seen: Seen) -> bool:
    return re.sub(pattern, "", seen.etcd) == re.sub(pattern, "", seen.ours)


def _hash_at_compact_revision(seen: Seen) -> bool:
    message = seen.message
    return isinstance(message, pb.HashKVRequest) and message.revision == seen.compact_revision


def _hash_of_earlier_compaction(seen: Seen) -> bool:
    message = seen.message
    is_compacted = isinstance(message, pb.HashKVRequest) and message.revision < seen.compact_revision
    return is_compacted and seen.ours == COMPACTED and seen.etcd.startswith("HashKVResponse")


REFUSED_BY_AUTH: Final = (
    *("permission denied", "user name is empty", "invalid auth token"),
    "revision of auth store is old",
)
ASKS_NOBODY: Final = {"Status", "Alarm", "LeaseTimeToLive", "LeaseLeases"}


ASKS_NOBODY_OLD: Final = {"LeaseKeepAlive", "MemberList", "MoveLeader", "Downgrade", "Txn"}


def by_auth(answer: str) -> bool:
    """Return whether the response is an authentication or permission error."""
    return answer.endswith(tuple(f"etcdserver: {text}" for text in REFUSED_BY_AUTH))


def _has_reversed(message: Any) -> bool:
    if isinstance(message, pb.TxnRequest):
        ops = [getattr(op, op.WhichOneof("request") or "request_put") for op in (*message.success, *message.failure)]
        return any(map(_has_reversed, [*message.compare, *ops]))
    end = getattr(message, "range_end", b"")
    return end not in (b"", b"\0") and end <= message.key


def _sorts(message: Any) -> bool:
    if isinstance(message, pb.TxnRequest):
        branches = (*message.success, *message.failure)
        return any(_sorts(op.request_txn) or _sorts(op.request_range) for op in branches)
    return isinstance(message, pb.RangeRequest) and bool(message.sort_order or message.sort_target)


def _same_in_another_order(seen: Seen) -> bool:
    """Return whether the responses differ only in the order of their keys.

    A limit applies after sorting, so with a limit the keys themselves may differ, but not their number.
    """
    etcd = seen.etcd.splitlines()
    ours = seen.ours.splitlines()
    return sorted(etcd) == sorted(ours) or ("limit" in str(seen.message) and _without_keys(etcd) == _without_keys(ours))


def _without_keys(lines: list[str]) -> list[str]:
    kept = []
    depth = 0
    for line in map(str.strip, lines):
        if depth or line == "kvs {":
            depth += line.endswith("{") - (line == "}")
        if not depth:
            kept.append(line)  # only the closing brace of each key is kept
    return kept


def _nests(message: Message) -> bool:
    return isinstance(message, pb.TxnRequest) and any(
        op.HasField("request_txn") for op in (*message.success, *message.failure)
    )


def _puts_need_more(message: Message) -> bool:
    """Return whether the request has a put with prev_kv or a lease, including the puts of locks and elections."""
    if isinstance(message, (LockRequest, CampaignRequest, ProclaimRequest)):
        return True
    return isinstance(message, pb.TxnRequest) and any(
        op.request_put.prev_kv or op.request_put.lease for op in (*message.success, *message.failure)
    )


def _only_header_lacks(seen: Seen) -> bool:
    return seen.call == "Alarm" and re.sub(r"header \{[^}]*\}\n", "", seen.ours) == seen.etcd


KNOWN: Final = {
    "sort": Known(
        "A range with an unknown sort order or target",
        "Ignores the option, or crashes",
        "Rejects it, like etcd 3.6",
    ),
    "negative watch": Known("A watch from a negative revision", "Accepts it", "Rejects it as compacted, like etcd 3.7"),
    "txn refusal": Known(
        "The error of a txn that is invalid for several reasons",
        "Checks puts before ranges, and the key before the lease",
        "Checks operations in order, and a put's lease first, like etcd 3.7",
        fits=_txn_refused_otherwise,
    ),
    "hash at compact": Known(
        "HashKV at the compact revision",
        "Rejects it as compacted",
        "Returns the hash, like etcd 3.6",
        fits=_hash_at_compact_revision,
    ),
    "stored hash": Known(
        "HashKV at the compact revision",
        "Returns the hash that it computed during the compaction, with the compact revision before that",
        "Computes the hash now, and reports the present compact revision",
        references=NEW,
        fits=lambda seen: _hash_at_compact_revision(seen) and _same_without(r"compact_revision: -?\d+", seen),
    ),
    "remembered hash": Known(
        "HashKV at the revision of an earlier compaction",
        "Returns the hash that it computed then, for its last ten compactions",
        "Rejects it as compacted, like etcd 3.5.1",
        references=NEW,
        fits=_hash_of_earlier_compaction,
    ),
    "lease of a key": Known(
        "A range with `keys_only`",
        "Leaves out the keys' leases, unless it sorts by value",
        "Returns the leases, like etcd 3.5",
        references=NEW,
        fits=lambda seen: "keys_only: true" in str(seen.message) and _same_without(r"\n *lease: -?\d+", seen),
    ),
    "alarm text": Known(
        "An alarm among the errors of Status",
        "Has no space at its end",
        "Ends with a space, like etcd 3.5",
        references=NEW,
        fits=lambda seen: seen.call == "Status" and _same_without(r' (?="\n)', seen),
    ),
    "hash": Known(
        "The hash and hash_revision of HashKV, and the hash of Hash",
        "Hashes its own storage format",
        "Hashes its own storage format; other tests compare the members with each other",
    ),
    "progress": Known(
        "A progress request while a watch is catching up",
        "Responds immediately (etcd#15220)",
        "Does not respond, like etcd 3.6",
    ),
    "future progress": Known(
        "A progress request while a watch waits for a future revision",
        "Responds",
        "Does not respond before that revision (etcd#20221)",
    ),
    "next progress": Known(
        "A progress request while a watch has the next revision as its start revision",
        "Does not respond before that revision",
        "Responds, like etcd 3.5.1",
        references=NEW,
    ),
    "ended progress": Known(
        "A progress request after a compaction has cancelled a watch of the stream",
        "Does not respond until the client cancels that watch",
        "Responds, like etcd 3.5.1",
        references=NEW,
    ),
    "empty progress": Known(
        "A progress request on a stream without watches",
        "Does not respond",
        "Responds, like etcd 3.5.1",
        references=NEW,
    ),
    "compact 0": Known(
        "Compact(0) before any other compaction",
        "Succeeds once",
        "Rejects it, because a store starts at compact revision 0",
    ),
    "update urls": Known(
        "MemberUpdate with invalid URLs",
        "Accepts them, and the member becomes unreachable",
        "Rejects them, as both do in MemberAdd",
    ),
    "lost change": Known(
        "A membership change right after another",
        "May drop it without a response (the test retries)",
        "Applies it",
    ),
    "same second": Known(
        "MemberAdd with the URLs of a member removed in the same second",
        "Returns `member not found`, because the ID is a hash of the URLs and the second",
        "Adds the member with a different ID",
        fits=lambda seen: seen.call == "MemberAdd" and seen.etcd.endswith("etcdserver: member not found"),
        ends=True,
    ),
    "nested cost": Known(
        "Puts in a nested txn during a NOSPACE alarm",
        "Accepts them as if they took no space",
        "Rejects them like other puts, like newer etcd",
        fits=lambda seen: seen.ours == NO_SPACE and _nests(seen.message),
        ends=True,
    ),
    "no permission": Known(
        "RoleGrantPermission without a permission",
        "Crashes (so the request is not sent to it)",
        "Rejects it, like etcd 3.5",
        references=OLD,
    ),
    "alarm of none": Known(
        "Activating and deactivating an alarm of type NONE",
        "Crashes on deactivation (so the request is not sent to it)",
        "Does nothing, like etcd 3.5",
        references=OLD,
    ),
    "auth code": Known(
        "The status when Maintenance or MemberList denies the caller",
        "Unknown, with the internal error text",
        "The API's code and text, like etcd 3.6",
        fits=lambda seen: (
            seen.etcd in {f"UNKNOWN: auth: {text}" for text in REFUSED_BY_AUTH}
            and seen.ours.endswith(f"etcdserver: {seen.etcd.removeprefix('UNKNOWN: auth: ')}")
        ),
    ),
    "old revision": Known(
        "A KV request with a JWT issued before the last change of users or roles",
        "Unknown, with the internal error text",
        "The API's code and text, like etcd 3.4.23 and 3.6",
        references=("3.5.1",),
        fits=lambda seen: (
            seen.etcd == "UNKNOWN: auth: revision in header is old"
            and seen.ours.endswith(": etcdserver: revision of auth store is old")
        ),
    ),
    "auth first": Known(
        "A well-formed request that is unauthorized, and also fails for another reason",
        "Returns the other error",
        "Denies it, so that unauthorized callers learn nothing about the state",
        references=ALL,
        fits=lambda seen: by_auth(seen.ours) and "\n" not in seen.etcd and not by_auth(seen.etcd),
    ),
    "auth of reads": Known(
        "Status, Alarm, TimeToLive and Leases with authentication enabled",
        "Allows anonymous callers",
        "Requires a user, and READ permission for a lease's keys, like etcd 3.7; only root may change an alarm",
        fits=lambda seen: seen.call in ASKS_NOBODY and by_auth(seen.ours),
    ),
    "auth of calls": Known(
        "KeepAlive, MemberList, MoveLeader, Downgrade and an empty txn with authentication enabled",
        "Allows anonymous callers",
        "Requires a user, like etcd 3.6 and 3.7, and root for MoveLeader and Downgrade; every RPC is denied by default",
        fits=lambda seen: (
            seen.call in ASKS_NOBODY_OLD and by_auth(seen.ours) and (seen.call != "Txn" or not seen.message.ByteSize())
        ),
        ends=True,
    ),
    "empty txn": Known(
        "An empty txn with authentication enabled",
        "Allows anonymous callers",
        "Requires a user, since every RPC is denied by default",
        references=NEW,
        fits=lambda seen: seen.call == "Txn" and not seen.message.ByteSize() and by_auth(seen.ours),
    ),
    "auth of leases": Known(
        "LeaseGrant, LeaseRevoke and Compact with authentication enabled",
        "Allows anonymous callers",
        "Requires a user, and root for Compact, like etcd 3.6",
        fits=lambda seen: seen.call in {"LeaseGrant", "LeaseRevoke", "Compact"} and by_auth(seen.ours),
        ends=True,
    ),
    "authenticate": Known(
        "Authenticate with an invalid token",
        "Rejects the token",
        "Ignores the token, like etcd 3.5",
        references=OLD,
        fits=lambda seen: seen.call == "Authenticate" and by_auth(seen.etcd),
        ends=True,
    ),
    "reversed": Known(
        "A range that ends before its key, from a user with several permissions",
        "Allows or denies it, depending on the shape of its interval tree",
        "Allows it if one of the permissions covers the key",
        references=ALL,
        fits=lambda seen: by_auth(seen.etcd) and _has_reversed(seen.message),
        ends=True,
    ),
    "auth status": Known(
        "AuthStatus from a user other than root",
        "Denies it",
        "Allows it, like etcd 3.7",
        fits=lambda seen: seen.call == "AuthStatus" and by_auth(seen.etcd),
    ),
    "token of auth status": Known(
        "AuthStatus with an invalid token",
        "Rejects the token",
        "Ignores the token, since the call needs no user",
        references=NEW,
        fits=lambda seen: seen.call == "AuthStatus" and seen.etcd.endswith("invalid auth token"),
    ),
    "bad permission": Known(
        "Granting a permission with an invalid or missing range",
        "Grants it, or rejects it for another reason first",
        "Rejects the range, like etcd 3.6",
        fits=lambda seen: (
            seen.call == "RoleGrantPermission"
            and seen.ours.endswith(("invalid auth management", "permission not given"))
        ),
        ends=True,
    ),
    "role root": Known(
        "RoleGet of an explicitly added root role",
        "Lists what was granted to it, if anything",
        "Lists READWRITE on all keys, like etcd 3.6",
        fits=lambda seen: seen.call == "RoleGet" and seen.message.role == "root" and 'range_end: "\\000"' in seen.ours,
    ),
    "shared watches": Known(
        "Several users wait for a lock or an election",
        "Uses the first user's permissions for all of them",
        "Uses each user's own permissions (not generated)",
    ),
    "campaign left": Known(
        "A campaign by a user who may write its key but not read the election",
        "Denies it, but leaves a key that blocks later candidates until the lease expires",
        "Denies it and leaves no key (not generated)",
    ),
    "no password": Known(
        "Changing a password to the empty string",
        "Accepts the empty password at login",
        "Allows no password login for that user, like etcd 3.5",
        references=OLD,
        fits=lambda seen: (
            seen.call == "Authenticate" and seen.ours.endswith("authentication failed, invalid user ID or password")
        ),
        ends=True,
    ),
    "old stream": Known(
        "A new watch on a stream opened before authentication was disabled",
        "Denies it",
        "Serves it, like etcd 3.6 (not generated)",
    ),
    "revoked watch": Known(
        "An open watch whose user is deleted, gets a new password or loses a permission, or that predates AuthEnable",
        "Keeps delivering events",
        "Closes the stream or cancels the watch (the test closes such streams on both sides)",
        references=ALL,
    ),
    "ties": Known(
        "The order of seven or more keys with equal sort values",
        "Depends on Go's unstable sort",
        "Orders them by key, as newer Go does for up to twelve",
        fits=lambda seen: _sorts(seen.message) and _same_in_another_order(seen),
    ),
    "watch refusal": Known(
        "A watch without permission",
        "Cancels it with the requested ID, always as PermissionDenied",
        "Cancels it with ID -1 and the actual reason, like etcd 3.6",
    ),
    "open watch": Known(
        "An open-ended watch by a user who may read only its first key",
        "Allows it as if it watched one key (GHSA-xg4h-6gfc-h4m8)",
        "Denies it, like etcd 3.7.1",
    ),
    "silent observe": Known(
        "Observe by a user who may not read the election",
        "Closes the stream without an error",
        "Returns the error",
        references=ALL,
        fits=lambda seen: seen.call == "Observe" and by_auth(seen.ours) and seen.etcd == "LeaderResponse {\n}",
    ),
    "auth of txn": Known(
        "Permissions in a nested txn, and for the prev_kv or lease of a put in a txn or lock",
        "Does not check them",
        "Checks them, like etcd 3.7",
        fits=lambda seen: by_auth(seen.ours) and (_nests(seen.message) or _puts_need_more(seen.message)),
        ends=True,
    ),
    "downgrade": Known(
        "Downgrade ENABLE and CANCEL",
        "Applies them, but returns `request timed out`",
        "Responds, like etcd 3.6 (the effect is compared with VALIDATE)",
        fits=lambda seen: seen.call == "Downgrade" and seen.ours.startswith("DowngradeResponse") and is_late(seen.etcd),
    ),
    "cancel again": Known(
        "Downgrade CANCEL without a downgrade in progress",
        "Returns `no inflight downgrade job`",
        "Succeeds, like etcd 3.6",
        references=("3.5.1",),
        fits=lambda seen: (
            seen.ours.startswith("DowngradeResponse") and seen.etcd.endswith("etcdserver: no inflight downgrade job")
        ),
    ),
    "two alarms": Known(
        "Alarms of two types at once", "Enforces the one raised last", "Enforces CORRUPT, like etcd 3.6 (not generated)"
    ),
    "alarm header": Known(
        "The header of an Alarm response",
        "Omits it",
        "Includes it, like etcd 3.5",
        references=OLD,
        fits=_only_header_lacks,
    ),
    "alarm with auth": Known(
        "An alarm raised with authentication enabled",
        "Stops checking permissions",
        "Keeps checking them (not generated)",
    ),
    "late lock": Known(
        "A lock whose key was deleted while it waited",
        "Succeeds",
        "Returns `session is expired`, like etcd 3.5",
        references=OLD,
        fits=lambda seen: seen.ours == "UNKNOWN: mutex: session is expired" and seen.etcd.startswith("LockResponse"),
    ),
    "late campaign": Known(
        "A campaign whose key was deleted while it waited",
        "Reports that it won",
        "Returns `not leader`",
        references=ALL,
        fits=lambda seen: seen.ours == "UNKNOWN: election: not leader" and seen.etcd.startswith("CampaignResponse"),
    ),
    "repeated lock": Known(
        "A lock or campaign whose lease already has the key, with the same value",
        "Writes nothing, so the cleanup of the earlier call can release the lock",
        "Writes the key again (not sent)",
    ),
    "rewritten lock": Known(
        "A lock or campaign whose key another call has written while it waited",
        "Writes nothing, so the cleanup of the other call can release the lock",
        "Writes the key again before it returns (the case ends there)",
    ),
    "unix urls": Known(
        "A peer URL without a host, or with unix:// in a cluster on TCP",
        "Accepts it",
        "Rejects it, because no other member could reach it (not generated)",
    ),
    "update learner": Known(
        "MemberUpdate of a learner",
        "Makes it a voter",
        "Leaves it a learner (not generated, since etcd would lose its quorum)",
    ),
    "token": Known("An invalid token with authentication disabled", "Rejects it", "Ignores it, like etcd 3.6"),
    "status": Known("The version, sizes and indexes in Status", "Reports its own", "Reports its own"),
    "ended id": Known(
        "The ID of a watch that a compaction has cancelled", "Keeps it in use until the client cancels it", "Frees it"
    ),
    "watch at delete": Known(
        "A watch from a compact revision that was a delete", "Omits the delete (etcd#19179)", "Delivers the delete"
    ),
    "compacted prev_kv": Known(
        "The prev_kv of an event at the compact revision",
        "Omits it",
        "Takes it from the history, unless that is pruned",
        references=ALL,
    ),
}


def excuse(reference: str, seen: Seen, rows: dict[str, Known] = KNOWN) -> str:
    """Return the name of the row that allows the difference, or an empty string if no row does."""
    for name, known in rows.items():
        if reference in known.references and known.fits is not None and known.fits(seen):
            return name
    return ""


def harmful(reference: str, message: Message) -> bool:
    """Return whether the request would crash or disable the reference server. Even a shrunk case must not send it."""
    if isinstance(message, pb.MemberAddRequest):  # a voter that never starts costs a single member its quorum
        return not message.isLearner and _good(message.peerURLs) and OWN_PEER_URL not in message.peerURLs
    if isinstance(message, pb.AuthRoleGrantPermissionRequest) and reference in KNOWN["no permission"].references:
        return not message.HasField("perm")
    if isinstance(message, pb.AlarmRequest) and reference in KNOWN["alarm of none"].references:
        return message.action != pb.AlarmRequest.GET and message.alarm == pb.NONE
    if isinstance(message, pb.MemberUpdateRequest) and _good(message.peerURLs):
        return message.ID > MEMBER or (message.ID == MEMBER and _good(message.peerURLs, own=True))
    return False


def _good(urls: Sequence[str], own: bool = False) -> bool:
    """Return whether the URLs are valid. With `own`, they must also differ from the member's current URL."""
    return bool(urls) and set(urls) <= GOOD_URLS and not (own and set(urls) == {OWN_PEER_URL})


def only_ours(message: Message) -> tuple[str, set[str]]:
    """If the request must go to kvstore only, return the name of its KNOWN row and kvstore's acceptable responses."""
    if isinstance(message, pb.RangeRequest) and (
        message.sort_order not in (0, 1, 2) or message.sort_target not in (0, 1, 2, 3, 4)
    ):
        return "sort", {"INVALID_ARGUMENT: etcdserver: invalid sort option"}
    if isinstance(message, pb.MemberUpdateRequest) and not _good(message.peerURLs):
        refused = "INVALID_ARGUMENT: etcdserver: given member URLs are invalid"
        return "update urls", {refused, "NOT_FOUND: etcdserver: member not found"}
    return "", set()
