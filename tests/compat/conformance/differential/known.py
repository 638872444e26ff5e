"""What may differ, and why: the reference servers are etcd 3.5.1 and 3.4.23, and we follow the newer ones.

This table is all there is. A row with `fits` is an excuse for a difference that was seen; a row without is a request
that the runner does not compare, or asks of us only, and it says so where it does (`Coverage.excused` counts both).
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

OLD: Final = ("3.4.23",)
BOTH: Final = ("3.4.23", "3.5.1")
COMPACTED: Final = "OUT_OF_RANGE: etcdserver: mvcc: required revision has been compacted"
NO_SPACE: Final = "RESOURCE_EXHAUSTED: etcdserver: mvcc: database space exceeded"
FUTURE: Final = "OUT_OF_RANGE: etcdserver: mvcc: required revision is a future revision"
REFUSALS_OF_TXN: Final = {  # that its operations give reason to
    COMPACTED,
    FUTURE,
    "INVALID_ARGUMENT: etcdserver: key not found",
    "NOT_FOUND: etcdserver: requested lease not found",
}
GOOD_URLS: Final = {*PEER_URLS, OWN_PEER_URL}


@dataclass(frozen=True)
class Seen:
    """A request and what was answered to it, as text."""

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
    ends: bool = False  # the two sides part here: the rest of the case says nothing


def _txn_refused_otherwise(seen: Seen) -> bool:
    return isinstance(seen.message, pb.TxnRequest) and {seen.etcd, seen.ours} <= REFUSALS_OF_TXN


def _hash_at_compact_revision(seen: Seen) -> bool:
    message = seen.message
    return isinstance(message, pb.HashKVRequest) and message.revision == seen.compact_revision


REFUSED_BY_AUTH: Final = (
    *("permission denied", "user name is empty", "invalid auth token"),
    "revision of auth store is old",
)
ASKS_NOBODY: Final = {"Status", "Alarm", "LeaseTimeToLive", "LeaseLeases"}


ASKS_NOBODY_OLD: Final = {"LeaseKeepAlive", "MemberList", "MoveLeader", "Downgrade", "Txn"}


def by_auth(answer: str) -> bool:
    """Whether it is a refusal for who asked."""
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
    """A limit cuts after the sort, so that other keys may be left: as many, in answers that are equal otherwise."""
    etcd, ours = seen.etcd.splitlines(), seen.ours.splitlines()
    return sorted(etcd) == sorted(ours) or ("limit" in str(seen.message) and _without_keys(etcd) == _without_keys(ours))


def _without_keys(lines: list[str]) -> list[str]:
    kept, depth = [], 0
    for line in map(str.strip, lines):
        if depth or line == "kvs {":
            depth += line.endswith("{") - (line == "}")
        if not depth:
            kept.append(line)  # of each key its closing brace
    return kept


def _nests(message: Message) -> bool:
    return isinstance(message, pb.TxnRequest) and any(
        op.HasField("request_txn") for op in (*message.success, *message.failure)
    )


def _puts_need_more(message: Message) -> bool:
    """Also those that recipes make."""
    if isinstance(message, (LockRequest, CampaignRequest, ProclaimRequest)):
        return True
    return isinstance(message, pb.TxnRequest) and any(
        op.request_put.prev_kv or op.request_put.lease for op in (*message.success, *message.failure)
    )


def _only_header_lacks(seen: Seen) -> bool:
    return seen.call == "Alarm" and re.sub(r"header \{[^}]*\}\n", "", seen.ours) == seen.etcd


KNOWN: Final = {
    "sort": Known(
        "range with an unknown sort order or target",
        "sorts as if none was given, or dies",
        "refused, as etcd 3.6",
    ),
    "negative watch": Known(
        "watch from a negative revision", "reads on from there", "refused as compacted, as etcd 3.7"
    ),
    "txn refusal": Known(
        "the error of a txn that there are several reasons to refuse",
        "puts are looked at before ranges; key not found comes before lease not found",
        "operations are looked at in their order, and of a put the lease first, as etcd 3.7",
        fits=_txn_refused_otherwise,
    ),
    "hash at compact": Known(
        "HashKV at the compact revision",
        "refused as compacted",
        "answered, as etcd 3.6",
        fits=_hash_at_compact_revision,
    ),
    "hash": Known(
        "hash and hash_revision of HashKV, hash of Hash",
        "over its own rows",
        "over ours; other tests compare kvstore's members with each other",
    ),
    "progress": Known(
        "a progress request while a watch is not synced",
        "answered at once (etcd#15220)",
        "answered once it is synced, as etcd 3.6",
    ),
    "future progress": Known(
        "a progress request while a watch waits for a future revision",
        "answered",
        "not answered before that revision (etcd#20221)",
    ),
    "compact 0": Known("Compact(0) before any other compaction", "done, once", "refused: 0 is where a store begins"),
    "update urls": Known(
        "MemberUpdate with invalid URLs",
        "done: the member cannot be reached any more",
        "refused, as both do in MemberAdd",
    ),
    "lost change": Known(
        "a change of members right after another",
        "may be dropped without an answer",
        "done (the test asks etcd again)",
    ),
    "same second": Known(
        "a member is added with the URLs of one that was removed within the same second",
        "member not found: its id is a hash of URLs and second, so it is the removed one's",
        "added, with another id",
        fits=lambda seen: seen.call == "MemberAdd" and seen.etcd.endswith("etcdserver: member not found"),
        ends=True,
    ),
    "nested cost": Known(
        "puts in a nested txn while NOSPACE is on",
        "done, as if they took no space",
        "refused like other puts, as newer etcd",
        fits=lambda seen: seen.ours == NO_SPACE and _nests(seen.message),
        ends=True,
    ),
    "no permission": Known(
        "RoleGrantPermission without a permission", "dies", "refused, as etcd 3.5 (etcd is not asked)", references=OLD
    ),
    "alarm of none": Known(
        "an alarm of no kind is raised and ended",
        "raised; etcd dies when it is ended",
        "nothing happens, as etcd 3.5 (etcd is not asked)",
        references=OLD,
    ),
    "auth code": Known(
        "the code when Maintenance or MemberList refuses the caller",
        "Unknown, with the text of its auth store",
        "code and text of the API, as etcd 3.6",
        fits=lambda seen: (
            seen.etcd in {f"UNKNOWN: auth: {text}" for text in REFUSED_BY_AUTH}
            and seen.ours.endswith(f"etcdserver: {seen.etcd.removeprefix('UNKNOWN: auth: ')}")
        ),
    ),
    "old revision": Known(
        "keys are asked for with a JWT from before the last change of users or roles",
        "Unknown, with the text of its auth store",
        "code and text of the API, as etcd 3.4.23 and 3.6",
        references=("3.5.1",),
        fits=lambda seen: (
            seen.etcd == "UNKNOWN: auth: revision in header is old"
            and seen.ours.endswith(": etcdserver: revision of auth store is old")
        ),
    ),
    "auth first": Known(
        "a call that its caller may not make, and that could not be done anyway",
        "says why it cannot be done",
        "says that the caller may not: strangers are told nothing of the state",
        fits=lambda seen: by_auth(seen.ours) and "\n" not in seen.etcd and not by_auth(seen.etcd),
    ),
    "auth of reads": Known(
        "Status, Alarm, TimeToLive and Leases while auth is on",
        "anybody may call them",
        "only users may, and the keys of a lease need READ, as etcd 3.7",
        fits=lambda seen: seen.call in ASKS_NOBODY and by_auth(seen.ours),
    ),
    "auth of calls": Known(
        "KeepAlive, MemberList, MoveLeader, Downgrade and an empty txn while auth is on",
        "anybody may call them",
        "only users may, as etcd 3.6 and 3.7: every RPC is refused unless it says whom it lets in",
        fits=lambda seen: (
            seen.call in ASKS_NOBODY_OLD and by_auth(seen.ours) and (seen.call != "Txn" or not seen.message.ByteSize())
        ),
        ends=True,
    ),
    "auth of leases": Known(
        "LeaseGrant, LeaseRevoke and Compact while auth is on",
        "anybody may call them",
        "only users may, and for Compact only root, as etcd 3.6",
        fits=lambda seen: seen.call in {"LeaseGrant", "LeaseRevoke", "Compact"} and by_auth(seen.ours),
        ends=True,
    ),
    "authenticate": Known(
        "Authenticate with an invalid token",
        "refused because of the token",
        "ignored, as etcd 3.5",
        references=OLD,
        fits=lambda seen: seen.call == "Authenticate" and by_auth(seen.etcd),
        ends=True,
    ),
    "reversed": Known(
        "a range whose end is before its key, asked for by a user with several permissions",
        "allowed or not: the shape of its interval tree decides",
        "allowed when the key is in one of them",
        fits=lambda seen: by_auth(seen.etcd) and _has_reversed(seen.message),
        ends=True,
    ),
    "auth status": Known(
        "AuthStatus, asked for by others than root",
        "refused",
        "answered, as etcd 3.7",
        fits=lambda seen: seen.call == "AuthStatus" and by_auth(seen.etcd),
    ),
    "bad permission": Known(
        "granting a permission over an invalid range, or none at all",
        "granted, or refused for another reason first",
        "refused for that reason, as etcd 3.6",
        fits=lambda seen: (
            seen.call == "RoleGrantPermission"
            and seen.ours.endswith(("invalid auth management", "permission not given"))
        ),
        ends=True,
    ),
    "role root": Known(
        "RoleGet of root, when somebody has added that role",
        "has what was granted to it, if anything",
        "has READWRITE on everything, as etcd 3.6",
        fits=lambda seen: seen.call == "RoleGet" and seen.message.role == "root" and 'range_end: "\\000"' in seen.ours,
    ),
    "shared watches": Known(
        "several users wait for a lock or an election",
        "all wait in the name of the first, and its permissions decide about them",
        "each waits in its own name (no case tries it)",
    ),
    "campaign left": Known(
        "a campaign of a user who may write its key but not read the election",
        "refused, but its key stays until the lease ends, and nobody behind it wins",
        "refused, and leaves nothing (no case tries it)",
    ),
    "no password": Known(
        "a password that is changed to an empty one",
        "is the user's password from then on",
        "the user has none and cannot log in with any, as etcd 3.5",
        references=OLD,
        fits=lambda seen: (
            seen.call == "Authenticate" and seen.ours.endswith("authentication failed, invalid user ID or password")
        ),
        ends=True,
    ),
    "old stream": Known(
        "auth is turned off, and a watch created on a stream that was opened before",
        "refused",
        "served, as etcd 3.6 (no case tries it)",
    ),
    "ties": Known(
        "the order of keys that a sort finds equal, from seven keys on",
        "as Go's sort leaves them, which is not stable",
        "by key, as newer Go leaves up to twelve",
        fits=lambda seen: _sorts(seen.message) and _same_in_another_order(seen),
    ),
    "watch refusal": Known(
        "a watch without permission",
        "refused with the id that it asked for, and always as PermissionDenied",
        "refused with id -1 and the true reason, as etcd 3.6",
    ),
    "open watch": Known(
        "a watch of all keys from one on, by a user who may read only that one",
        "allowed: it is taken for a watch of the one key (GHSA-xg4h-6gfc-h4m8)",
        "refused, as etcd 3.7.1",
    ),
    "silent observe": Known(
        "Observe by a user who may not read the election",
        "ends at once, without an error",
        "says why",
        fits=lambda seen: seen.call == "Observe" and by_auth(seen.ours) and seen.etcd == "LeaderResponse {\n}",
    ),
    "auth of txn": Known(
        "permissions needed in a nested txn, and for prev_kv or the lease of a put in a txn or by a lock",
        "not checked",
        "checked, as etcd 3.7",
        fits=lambda seen: by_auth(seen.ours) and (_nests(seen.message) or _puts_need_more(seen.message)),
        ends=True,
    ),
    "downgrade": Known(
        "Downgrade ENABLE and CANCEL",
        "carried out, but the caller only hears: request timed out",
        "answered, as etcd 3.6 (what they did is compared by asking VALIDATE)",
        fits=lambda seen: seen.call == "Downgrade" and seen.ours.startswith("DowngradeResponse") and is_late(seen.etcd),
    ),
    "cancel again": Known(
        "Downgrade CANCEL when there is none",
        "refused: no inflight downgrade job",
        "answered, as etcd 3.6",
        references=("3.5.1",),
        fits=lambda seen: (
            seen.ours.startswith("DowngradeResponse") and seen.etcd.endswith("etcdserver: no inflight downgrade job")
        ),
    ),
    "two alarms": Known(
        "alarms of two kinds at once", "the last raised counts", "CORRUPT counts, as etcd 3.6 (no case tries it)"
    ),
    "alarm header": Known(
        "the header of Alarm's answer", "none", "there, as etcd 3.5", references=OLD, fits=_only_header_lacks
    ),
    "alarm with auth": Known(
        "an alarm is raised while auth is on",
        "permissions are not checked any more",
        "they are (no case tries it)",
    ),
    "late lock": Known(
        "a lock whose key went away while it waited",
        "succeeds",
        "refused: session is expired, as etcd 3.5",
        references=OLD,
        fits=lambda seen: seen.ours == "UNKNOWN: mutex: session is expired" and seen.etcd.startswith("LockResponse"),
    ),
    "late campaign": Known(
        "a campaign whose key went away while it waited",
        "says that it won",
        "refused: not leader",
        fits=lambda seen: seen.ours == "UNKNOWN: election: not leader" and seen.etcd.startswith("CampaignResponse"),
    ),
    "unix urls": Known(
        "a member's peer URL at unix:// or without a host",
        "accepted",
        "refused: no other member could reach it (no case tries it)",
    ),
    "update learner": Known(
        "MemberUpdate of a learner",
        "makes it a voter",
        "leaves it a learner (no case tries it: it would cost etcd its quorum)",
    ),
    "token": Known("an invalid token while auth is off", "refused as invalid", "ignored, as etcd 3.6"),
    "status": Known("version, sizes and indexes of Status", "its own", "ours"),
    "ended id": Known("the id of a watch that a compaction has ended", "still in use, can be cancelled", "free"),
    "watch at delete": Known(
        "a watch from the compact revision, which was a delete", "forgets the delete (etcd#19179)", "shows it"
    ),
}


def excuse(reference: str, seen: Seen, rows: dict[str, Known] = KNOWN) -> str:
    """The name of the row that allows the difference; empty when none does."""
    for name, known in rows.items():
        if reference in known.references and known.fits is not None and known.fits(seen):
            return name
    return ""


def harmful(reference: str, message: Message) -> bool:
    """What would end the reference server: a shrunk case must not ask for it either."""
    if isinstance(message, pb.MemberAddRequest):  # a voter that does not run takes a single member's quorum
        return not message.isLearner and _good(message.peerURLs) and OWN_PEER_URL not in message.peerURLs
    if isinstance(message, pb.AuthRoleGrantPermissionRequest) and reference in KNOWN["no permission"].references:
        return not message.HasField("perm")
    if isinstance(message, pb.AlarmRequest) and reference in KNOWN["alarm of none"].references:
        return message.action != pb.AlarmRequest.GET and message.alarm == pb.NONE
    if isinstance(message, pb.MemberUpdateRequest) and _good(message.peerURLs):
        return message.ID > MEMBER or (message.ID == MEMBER and _good(message.peerURLs, own=True))
    return False


def _good(urls: Sequence[str], own: bool = False) -> bool:
    """own: other ones than its own."""
    return bool(urls) and set(urls) <= GOOD_URLS and not (own and set(urls) == {OWN_PEER_URL})


def only_ours(message: Message) -> tuple[str, set[str]]:
    """For a request that must not be asked of the reference server: the row, and the answers that may be ours."""
    if isinstance(message, pb.RangeRequest) and (
        message.sort_order not in (0, 1, 2) or message.sort_target not in (0, 1, 2, 3, 4)
    ):
        return "sort", {"INVALID_ARGUMENT: etcdserver: invalid sort option"}
    if isinstance(message, pb.MemberUpdateRequest) and not _good(message.peerURLs):
        refused = "INVALID_ARGUMENT: etcdserver: given member URLs are invalid"
        return "update urls", {refused, "NOT_FOUND: etcdserver: member not found"}
    return "", set()
