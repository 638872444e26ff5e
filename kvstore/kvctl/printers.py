"""Prints results exactly as etcdctl 3.5 does.

The JSON uses the field names and order of etcd's Go structs, and omits empty fields. The table of keys is kvctl's own.

A function's suffix names its format, as in `-w json`, `-w fields` and `-w simple`. The `write_` functions print,
and the others return a value. `present(...)` builds a dict of those arguments that are not empty.
"""

import json
from dataclasses import asdict
from typing import Any

from kvstore.client.types import (
    AppendResult,
    Change,
    DeleteResult,
    Event,
    ExpireResult,
    GetResult,
    Header,
    IncrementResult,
    KeyValue,
    OpResult,
    PutResult,
    SignalResult,
    TtlResult,
    TxnResult,
    WatchResponse,
)
from kvstore.kvctl.formats import (
    base64_text,
    present,
    quote,
    say,
    text_of,
    write,
    write_fields,
    write_json,
)
from kvstore.kvctl.settings import WriteOut

KV_TITLES = ("KEY", "VALUE", "CREATE REVISION", "MOD REVISION", "VERSION", "LEASE")
_RESPONSE_NAMES: dict[type[OpResult], str] = {
    GetResult: "response_range",
    PutResult: "response_put",
    DeleteResult: "response_delete_range",
    TxnResult: "response_txn",
    IncrementResult: "response_increment",
    ExpireResult: "response_expire",
    TtlResult: "response_time_to_live",
    SignalResult: "response_signal",
    AppendResult: "response_append",
}
_EVENT_TYPES = {"PUT": 0, "DELETE": 1}  # the numbers of etcd's enum


def header_json(header: Header) -> dict[str, Any]:
    return present(
        cluster_id=header.cluster_id,
        member_id=header.member_id,
        revision=header.revision,
        raft_term=header.raft_term,
    )


def response_json(header: Header, **fields: Any) -> dict[str, Any]:
    """Return the header and the non-empty fields.

    A nested txn has an empty header, which is included because etcdctl prints it too.
    """
    return {"header": header_json(header), **present(**fields)}


def kv_json(kv: KeyValue | None) -> dict[str, Any] | None:
    if kv is None:
        return None
    # `present` would take as long as all the rest, and keys come by the thousand.
    fields: dict[str, Any] = {"key": base64_text(kv.key)} if kv.key else {}
    if kv.create_revision:
        fields["create_revision"] = kv.create_revision
    if kv.mod_revision:
        fields["mod_revision"] = kv.mod_revision
    if kv.version:
        fields["version"] = kv.version
    if kv.value:
        fields["value"] = base64_text(kv.value)
    if kv.lease:
        fields["lease"] = kv.lease
    if kv.erased:
        fields["erased"] = True
    return fields


def result_json(result: OpResult) -> dict[str, Any]:
    header = result.header
    if isinstance(result, GetResult):
        return response_json(header, kvs=[kv_json(kv) for kv in result.kvs], more=result.more, count=result.count)
    if isinstance(result, PutResult):
        return response_json(header, prev_kv=kv_json(result.prev_kv))
    if isinstance(result, DeleteResult):
        return response_json(header, deleted=result.deleted, prev_kvs=[kv_json(kv) for kv in result.prev_kvs])
    if isinstance(result, TxnResult):
        responses = [{"Response": {_RESPONSE_NAMES[type(op)]: result_json(op)}} for op in result.responses]
        return response_json(header, succeeded=result.succeeded, responses=responses)
    return response_json(header) | _extension_values(result)


def _extension_values(result: OpResult) -> dict[str, Any]:
    """Return the values in the result of an operation that etcd lacks: append, increment, expire, ttl or signal."""
    if isinstance(result, SignalResult):
        return {}
    if isinstance(result, AppendResult):
        return {"version": result.version}
    assert isinstance(result, IncrementResult | ExpireResult | TtlResult), "kvctl's txns submit no tasks"
    if isinstance(result, IncrementResult):
        return {"value": result.value}
    if isinstance(result, TtlResult):
        return {"exists": result.exists, "ttl": result.ttl}
    return {"exists": result.exists}


def write_header_fields(header: Header, **more: object) -> None:
    write_fields(ClusterID=header.cluster_id, MemberID=header.member_id, Revision=header.revision)
    write_fields(RaftTerm=header.raft_term, **more)


def write_kv_fields(kv: KeyValue, prefix: str = "") -> None:
    write_fields(prefix, Key=kv.key, CreateRevision=kv.create_revision, ModRevision=kv.mod_revision)
    write_fields(prefix, Version=kv.version, Value=kv.value, Lease=kv.lease)


def write_result_fields(result: OpResult) -> None:
    write_header_fields(result.header)
    if isinstance(result, GetResult):
        for kv in result.kvs:
            write_kv_fields(kv)
        write_fields(More=result.more, Count=result.count)
    elif isinstance(result, PutResult):
        if result.prev_kv is not None:
            write_kv_fields(result.prev_kv, prefix="Prev")
    elif isinstance(result, DeleteResult):
        write_fields(Deleted=result.deleted)
        for kv in result.prev_kvs:
            write_kv_fields(kv, prefix="Prev")
    elif isinstance(result, TxnResult):
        write_fields(Succeeded=result.succeeded)
        for op in result.responses:
            write_result_fields(op)
    else:
        for name, value in _extension_values(result).items():
            title = "TTL" if name == "ttl" else name.title()
            write(f'"{title}" : {json.dumps(value)}')


def write_result_simple(result: OpResult) -> None:
    if isinstance(result, GetResult):
        write_kvs_simple(*result.kvs)
    elif isinstance(result, PutResult):
        write("OK")
        write_kvs_simple(result.prev_kv)
    elif isinstance(result, DeleteResult):
        write(str(result.deleted))
        write_kvs_simple(*result.prev_kvs)
    elif isinstance(result, TxnResult):
        write("SUCCESS" if result.succeeded else "FAILURE")
        for op in result.responses:
            write()
            write_result_simple(op)
    elif isinstance(result, IncrementResult):
        write(str(result.value))
    elif isinstance(result, AppendResult):
        write(str(result.version))
    elif isinstance(result, ExpireResult | TtlResult) and not result.exists:
        write("no such key")
    elif isinstance(result, TtlResult):
        write("no TTL" if result.ttl is None else str(result.ttl))
    else:
        write("OK")


def write_kvs_simple(*kvs: KeyValue | None) -> None:
    for kv in filter(None, kvs):
        write(kv.key, b"\n", kv.value)


def write_result(result: OpResult, write_out: WriteOut) -> None:
    if write_out is WriteOut.JSON:
        write_json(result_json(result))
    elif write_out is WriteOut.FIELDS:
        write_result_fields(result)
    else:
        write_result_simple(result)


def value_text(kv: KeyValue) -> str:
    return "(erased)" if kv.erased else text_of(kv.value)


def kv_row(kv: KeyValue, value: str) -> tuple[object, ...]:
    """Return the cells under KV_TITLES."""
    return text_of(kv.key), value, kv.create_revision, kv.mod_revision, kv.version, f"{kv.lease:x}"


def event_json(event: Event) -> dict[str, Any]:
    return present(
        type=_EVENT_TYPES[event.type],
        kv=kv_json(event.kv),
        prev_kv=kv_json(event.prev_kv),
        expired=event.expired,
        ttl=event.ttl,
        ttl_user=event.ttl_user,
    )


def write_ttl_fields(event: Event) -> None:
    if event.expired or event.ttl:
        write_fields(Expired=event.expired, TTL=event.ttl or 0, TTLUser=event.ttl_user.encode())


def write_watch_json(response: WatchResponse) -> None:
    write_json(
        {
            "Header": header_json(response.header),
            "Events": [event_json(event) for event in response.events],
            "CompactRevision": 0,
            "Canceled": False,
            "Created": False,
        }
    )


def write_watch_fields(response: WatchResponse) -> None:
    write_header_fields(response.header)
    for event in response.events:
        write_fields(Type=event.type)
        if event.prev_kv is not None:
            write_kv_fields(event.prev_kv, prefix="Prev")
        write_kv_fields(event.kv)
        write_ttl_fields(event)


def write_watch_simple(response: WatchResponse) -> None:
    if response.is_progress:
        write(f"progress notify: {response.header.revision}")
    for event in response.events:
        write(event.type)
        write_kvs_simple(event.prev_kv, event.kv)
        if event.expired:  # reported on stderr, so that stdout matches etcdctl's
            say(f"{quote(event.kv.key)} has expired")


def change_json(change: Change) -> dict[str, Any]:
    ttl_changes = [present(**asdict(update)) for update in change.ttl_changes]
    return {
        **event_json(change.event),
        "time_ns": change.time_ns,
        "index": change.index,
        "term": change.term,
        "member_id": change.member_id,
        **present(user=change.user, request_id=change.request_id, ttl_changes=ttl_changes),
    }
