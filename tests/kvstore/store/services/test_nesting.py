"""Protobuf limits the nesting depth, and a request is nested deeper in a log entry than on the wire."""

from pathlib import Path

import grpc.aio
import pytest

from kvstore.client import Client
from kvstore.embedded import Member
from kvstore.store.state.mvcc.encoding import field

KEY = field(b"\x0a", b"k")


def unknown_groups(levels):
    return KEY + b"\x7b" * 2 * levels + b"\x7c" * 2 * levels


def txns(levels):
    txn = field(b"\x12", field(b"\x12", KEY))
    for _ in range(levels - 1):
        txn = field(b"\x12", field(b"\x22", txn))
    return txn


def task_with_txns(levels):
    return field(b"\x0a", b"") + field(b"\x12", txns(levels))


@pytest.mark.parametrize(
    ("method", "make"),
    [
        ("etcdserverpb.KV/Put", unknown_groups),
        ("etcdserverpb.KV/Txn", txns),
        ("kvstore.v1.Tasks/Submit", task_with_txns),
    ],
)
async def test_request_too_deeply_nested_for_the_log_is_refused_without_affecting_others(tmp_path: Path, method, make):
    with Member(tmp_path / "data") as member:
        async with grpc.aio.insecure_channel(member.address) as channel, Client(member.address) as client:
            calls = [channel.unary_unary(f"/{method}")(make(levels), timeout=10) for levels in range(45, 53)]
            answers = [await call.details() for call in calls]
            assert member.error is None
            assert answers[:4] == [""] * 4
            assert any("nested too deeply" in answer for answer in answers)
            assert (await client.get("k")).kvs[0].version == answers.count("")
