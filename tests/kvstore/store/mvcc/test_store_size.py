"""Tests the store's use of disk, memory and file descriptors, and how often it reads a large value."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.common import descriptors
from kvstore.common.descriptors import Callers
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.settings.config import resolve
from kvstore.settings.values import SettingsError
from kvstore.store.state.mvcc.engine import cache_size
from tests.kvstore.store.state.support import State, response

MIB = 1 << 20
GIB = 1 << 30
LARGE = b"".join(b'{"name":"service-%d","imagePullPolicy":"IfNotPresent"},' % number for number in range(300))


async def test_large_values_are_compressed(tmp_path: Path) -> None:
    state = State(tmp_path)
    await state.put(b"key", LARGE)
    await state.store.flush()
    [blob] = tmp_path.glob("*.blob")
    assert blob.stat().st_size < len(LARGE) / 3
    assert KeyValue.FromString(state.store.get_latest(b"key")).value == LARGE
    state.close()


def _swap(key: bytes, revision: int, written: bytes = b"") -> pb.TxnRequest:
    return pb.TxnRequest(
        compare=[pb.Compare(key=key, target=pb.Compare.MOD, mod_revision=revision)],
        success=[pb.RequestOp(request_put=pb.PutRequest(key=written or key, value=LARGE + b"new"))],
        failure=[pb.RequestOp(request_range=pb.RangeRequest(key=key))],
    )


async def test_a_compare_and_swap_reads_its_value_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state = State(tmp_path)
    a, b, c = [await state.put(key, LARGE) for key in (b"a", b"b", b"c")]
    get = Mock(wraps=state.store.engine._db_get)
    monkeypatch.setattr(state.store.engine, "_db_get", get)
    requests = [_swap(b"a", a), _swap(b"a", a), _swap(b"b", b + 1), _swap(b"c", c, written=b"a")]
    answers = list(map(response, requests, await state.apply(*requests), strict=False))
    assert [call.args[0][:1] for call in get.call_args_list] == [b"e"] * 3
    assert [answer.succeeded for answer in answers] == [True, False, False, True]
    assert [answer.responses[0].response_range.kvs[0].value for answer in answers[1:3]] == [LARGE + b"new", LARGE]
    written = KeyValue.FromString(state.store.get_latest(b"a"))
    assert (written.create_revision, written.version) == (a, 3)
    state.close()


@pytest.mark.parametrize(
    ("quota", "memory", "expected"),
    [
        (0, 64 * GIB, 32 * MIB),
        (32 * GIB, 64 * GIB, 128 * MIB),
        (32 * GIB, GIB, 64 * MIB),
        (-1, 64 * GIB, GIB),
        (-1, 256 * MIB, 32 * MIB),
    ],
)
def test_default_cache_size_depends_on_the_quota_and_the_memory(
    monkeypatch: pytest.MonkeyPatch, quota: int, memory: int, expected: int
) -> None:
    monkeypatch.setattr(cache_size, "usable_bytes", lambda: memory)
    assert cache_size.default_cache_bytes(quota) == expected


@pytest.mark.parametrize(
    ("limit", "setting", "expected"),
    [(1024, 0, 192), (8192, 0, 512), (65_536, 0, 4096), (1 << 20, 0, 8192), (65_536, 100, 100), (8192, 10**6, 2560)],
)
def test_open_file_limit_leaves_descriptors_for_connections(
    monkeypatch: pytest.MonkeyPatch, limit: int, setting: int, expected: int
) -> None:
    monkeypatch.setattr(descriptors, "limit", lambda: limit)
    monkeypatch.setattr(descriptors, "_uses_grpcio", False)
    monkeypatch.setattr(descriptors, "_store_files", setting)
    assert descriptors.store_files_max() == expected
    assert descriptors.ceiling(Callers.CLIENTS) >= limit // 2
    assert descriptors.ceiling(Callers.PEERS) + expected < limit


def test_cache_and_open_file_settings_are_parsed_and_validated() -> None:
    config = resolve({"store-cache-bytes": str(GIB), "store-open-files": "1000"}, {})
    assert (config.store_cache_bytes, config.store_open_files) == (GIB, 1000)
    for flag in ("store-cache-bytes", "store-open-files"):
        with pytest.raises(SettingsError, match=flag):
            resolve({flag: "8"}, {})
