"""What the line of an audit event contains: the caller, the request and the outcome. For example:

{"ts":"...","member":"a","kind":"write","action":"etcdserverpb.KV/Put","user":"ann","address":"...",
 "request":{"key":"k"},"outcome":"ok","revision":7}

The manual (docs/operations/audit-log.md) explains the common fields. These are the further rules:

    action            `HTTP` for an HTTP request that is no RPC. Requests over WebSockets appear as their RPCs.
    user              A refused OIDC token names its user if its signature and claims are valid, and `error` has the
                      reason. A failed login names no unknown user, because that name may be a mistyped password.
    address           The client's, also through the gateway and --relays.
    forwarded_for     Trust only what your own proxy has appended.
    idempotency_key   Each attempt of a write is an event. Attempts with the same key are applied once.
    request           IDs of members and leases are hexadecimal. A key that is not UTF-8 is in `key_base64`.
    truncated         The request had more than 1,000 parts, or a key or name longer than 1,024 bytes. Every rule for
                      its kind then counts as matching its keys.
    outcome           `unknown` for a write that timed out or lost its client.
    code, error       The gRPC or HTTP status. The message is left out if it might quote a value.
    succeeded         The branch that a transaction took.
    outcomes          The outcome of each attempt of CompleteMany, if any is not `ok`.

The member adds to `request` the task's `queue` for Cancel, Retry, Get and Journal, and the keys or topics of a
consumer's `subscriptions` for Work. If a rule's prefix covers a queue, Complete, CompleteMany, Fail and signals get
`queue` too.

The values of keys, elections and messages, increments, the payloads, headers, results and errors of tasks, signals and
journal entries are never recorded. Lines are ASCII, with JSON's escapes for everything else.

On a stream of keep-alives, the first renewal of each lease is an event, and on a worker's stream its registration. The
expiry of an open stream's token is no event. Neither is a request that names no method or is rejected before it is
complete, such as malformed JSON or an oversized message.

These administrative events have actions that are not simply the client's RPC:

    kvstore.v1.Leader/Join     A member joins with --join.
    AutopilotPromote, AutopilotDemote, AutopilotRemove
                               The autopilot changes a member. There is no user.
    BackupJob                  The outcome of each run. kvstore.v1.Tasks/Submit or SetSchedule has named the user.
    Restore, ForceNewCluster   These have `os_user`, `sudo_user` and `host` instead of a user. `kvstore restore` leaves
                               its event in the new data directory, for the member to log at its first start.

The download of a backup or snapshot is logged when it starts and when it ends.
"""

from functools import lru_cache
from json.encoder import encode_basestring_ascii as quoted
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvstore.audit_log.describe import TEXT_MAX, Description
from kvstore.audit_log.outcomes import outcome_of, outcome_of_attempts
from kvstore.audit_log.record import address_of
from kvstore.audit_log.stream import encode
from kvstore.common.idempotency import KEY_LENGTH_MAX
from kvstore.operations.audit.event import Event
from kvstore.pb.rpc_pb2 import PutRequest, ResponseHeader

# Only the first bytes of a response are kept, so they are decoded by hand:
#     _HEADER_TAG, the header's length (1 byte), the ResponseHeader, the other fields
_HEADER_TAG: Final = b"\x0a"
_LENGTH_OFFSET: Final = 1
_HEADER_OFFSET: Final = 2
_SUCCEEDED: Final = b"\x10\x01"  # follows the header in the response of a txn whose compares have held


def event_fields(event: Event, description: Description, outcome: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of the event's line, from "user" on."""
    fields = _caller_fields(event.user, event.address, event.forwarded_for)
    if event.idempotency_key:
        fields["idempotency_key"] = event.idempotency_key[:KEY_LENGTH_MAX]
    fields["request"] = description.fields
    if description.is_truncated:
        fields["truncated"] = True
    fields |= outcome
    return fields


def _caller_fields(user: str, peer: str, forwarded_for: str) -> dict[str, Any]:
    fields = {"user": user[:TEXT_MAX], "address": address_of(peer)}
    if forwarded_for:
        fields["forwarded_for"] = forwarded_for[-TEXT_MAX:]  # keep the end, which the nearest proxy has written
    return fields


# The outcome


def outcome_fields(event: Event, description: Description) -> dict[str, Any]:
    """Return the field "outcome" of an ended event, and its details."""
    if event.error is None:
        return _success_fields(event.policy.action, event.response_head)

    outcome = outcome_of(event.error, event.policy.kind)
    # The method may write, but this request (a txn, for example) only reads, so its outcome is not in doubt.
    if description.kind == "read" and outcome["outcome"] == "unknown":
        return outcome_of(event.error, "read")
    return outcome


def _success_fields(action: str, response_head: bytes) -> dict[str, Any]:
    fields: dict[str, Any] = {"outcome": "ok"}
    revision = _revision_of(response_head)
    if revision:
        fields["revision"] = revision
    if action.endswith("/Txn"):
        fields["succeeded"] = _has_txn_succeeded(response_head)
    elif action.endswith("/CompleteMany"):
        fields |= outcome_of_attempts(response_head)
    return fields


def _revision_of(response_head: bytes) -> int:
    """Return the revision in a response's header, or 0 if the response has no header."""
    if not response_head.startswith(_HEADER_TAG):
        return 0
    header_end = _HEADER_OFFSET + response_head[_LENGTH_OFFSET]
    try:
        return ResponseHeader.FromString(response_head[_HEADER_OFFSET:header_end]).revision
    except DecodeError:  # the first field of this response is not a header
        return 0


def _has_txn_succeeded(response_head: bytes) -> bool:
    has_header = response_head.startswith(_HEADER_TAG)
    header_end = _HEADER_OFFSET + response_head[_LENGTH_OFFSET] if has_header else 0
    return response_head.startswith(_SUCCEEDED, header_end)


# The fast path for puts


def plain_put_line(event: Event, member: str) -> str | None:
    """Return the whole line of a successful put, or None if the put has options or an unusual key."""
    put = PutRequest.FromString(event.request)
    if put.lease or put.prev_kv or put.ignore_value or put.ignore_lease:
        return None
    key = put.key
    if len(key) > TEXT_MAX or not key.isascii():
        return None

    revision = _revision_of(event.response_head)
    origin = _encode_origin(member, event.policy.action, event.user, event.address, event.forwarded_for)
    if event.idempotency_key:
        origin = f'{origin},"idempotency_key":{quoted(event.idempotency_key[:KEY_LENGTH_MAX])}'
    return (
        f'{{"ts":"{event.arrived_at}",{origin},'
        f'"request":{{"key":{quoted(key.decode())}}},"outcome":"ok","revision":{revision}}}'
    )


@lru_cache(maxsize=1024)
def _encode_origin(member: str, action: str, user: str, peer: str, forwarded_for: str) -> str:
    """Encode the fields that all puts of one caller share, as JSON without the braces."""
    fields = {"member": member, "kind": "write", "action": action, **_caller_fields(user, peer, forwarded_for)}
    return encode(fields).removeprefix("{").removesuffix("}")
