"""Tests backup folders and S3 buckets, with a real S3 server that checks signatures and a fake that injects faults."""

import os
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.operations.backup.complete import bucket, disk, drivers
from kvstore.operations.backup.complete.bucket import Bucket
from kvstore.operations.backup.complete.link import WINDOW_BYTES_MAX, Link
from kvstore.settings.config import resolve
from kvstore.settings.values import SettingsError
from tests.support import s3
from tests.support.certificates import Authority
from tests.support.faulty_s3 import URL, FaultyS3, faulty_s3

served = s3.served  # a fixture


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[FaultyS3]:
    monkeypatch.setattr(bucket, "RETRY_SECONDS", 0)
    with faulty_s3(monkeypatch) as server:
        yield server


@pytest.mark.slow
def test_large_file_survives_upload_and_download(served: Path, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(large := os.urandom(bucket.CHUNK_BYTES_MIN + 1000))
    bucket.Bucket("s3://backups/ours").upload("k.db", tmp_path / "file")
    assert (served / "ours/k.db").read_bytes() == large
    bucket.download("s3://backups/ours/k.db", tmp_path / "back")
    assert (tmp_path / "back").read_bytes() == large


@pytest.mark.slow
def test_errors_name_the_wrong_s3_setting(served: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(drivers.Missing, match=r"s3://backups: .*none.db not found"):
        read(Bucket("s3://backups"), "none.db")
    with pytest.raises(drivers.BucketError, match="create the bucket"):
        Bucket("s3://other").list()
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "dog")
    with pytest.raises(drivers.BucketError, match="SignatureDoesNotMatch") as caught:
        Bucket("s3://backups").put("file", b"")
    assert "permission s3" not in str(caught.value)
    monkeypatch.delenv("AWS_ALLOW_HTTP")
    with pytest.raises(drivers.BucketError, match="set AWS_ALLOW_HTTP=true"):
        Bucket("s3://backups").list()


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ENDPOINT", "127.0.0.1:1"),
        ("AWS_ACCESS_KEY_ID", "ann\n"),
        ("AWS_TIMEOUT", "30"),
        ("AWS_SERVER_SIDE_ENCRYPTION", "some"),
        ("AWS_CA_BUNDLE", "missing.pem"),
        ("AWS_CA_BUNDLE", __file__),
    ],
)
def test_error_names_a_malformed_environment_variable(
    s3: FaultyS3, monkeypatch: pytest.MonkeyPatch, name: str, value: str
) -> None:
    monkeypatch.setenv(name, value)
    with pytest.raises(drivers.BucketError, match=name):
        Bucket(URL).list()


def test_variables_for_the_http_client_are_honoured(s3: FaultyS3, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_USER_AGENT", "ours")
    monkeypatch.setenv("AWS_BUCKET", "other")
    s3.fault = lambda request: request.headers["User-Agent"] != "ours" and request.refuse(400, "Other")
    Bucket(URL).put("a", b"")
    assert list(s3.files) == ["prod/a"]


def test_requester_pays_is_honoured(s3: FaultyS3, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_REQUESTER_PAYS", "True")
    s3.fault = lambda request: request.headers["x-amz-request-payer"] != "requester" and request.refuse(400, "Other")
    Bucket(URL).put("a", b"")
    assert list(s3.files) == ["prod/a"]


def test_an_untrusted_certificate_is_named_and_a_ca_bundle_is_trusted(
    s3: FaultyS3, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    authority = Authority(tmp_path, "ca")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    pair = authority.sign("store")
    context.load_cert_chain(pair.cert, pair.key)
    monkeypatch.setattr(s3, "get_request", lambda: (context.wrap_socket(s3.socket.accept()[0], True), ""))
    monkeypatch.setenv("AWS_ENDPOINT", f"https://127.0.0.1:{s3.server_port}")
    with pytest.raises(drivers.BucketError, match=r"certificate was rejected \(UnknownIssuer\); set AWS_CA_BUNDLE"):
        Bucket(URL).put("a", b"")
    monkeypatch.setenv("AWS_CA_BUNDLE", str(authority.path))
    Bucket(URL).put("a", b"")


def read(folder: Bucket, name: str) -> bytes:
    with folder.open(name) as file:
        return file.read()


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("s3://bucket/prod?region=eu-west-1", "AWS_REGION"),
        ("s3://bucket/prod#1", "must not contain"),
        ("s3://id:hush@bucket/prod", "AWS_ACCESS_KEY_ID"),
        ("s3://minio:9000/bucket", "AWS_ENDPOINT"),
        ("s3:///prod", "must name a bucket"),
        ("s3://bucket//prod", "must not contain //"),
        ("s3://bucket/a/../b", "must not contain //"),
        ("file://mnt/backups", "three slashes"),
        ("memory:///", "must be a URL such as"),
        ("s3://[bucket/prod", "Invalid"),
    ],
)
def test_an_ambiguous_url_is_refused(url: str, cause: str) -> None:
    for make, error in ((Bucket, drivers.BucketError), (lambda url: resolve({"backup-url": url}, {}), SettingsError)):
        with pytest.raises(error, match="must be a URL" if "memory" in url else cause) as caught:
            make(url)
        assert "hush" not in str(caught.value)


def test_file_url_writes_to_a_folder_and_fsyncs_new_parent_folders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[Path] = []
    monkeypatch.setattr(disk, "sync_directory", synced.append)
    Bucket((tmp_path / "a b").as_uri() + "/").sub("log").put("base/1", b"one")
    assert (tmp_path / "a b/log/base/1").read_bytes() == b"one"
    assert synced == [tmp_path / name for name in ("", "a b", "a b/log", "a b/log/base")]


@pytest.mark.parametrize("fault", ["hang", "error"])
def test_each_kind_of_request_is_retried(s3: FaultyS3, monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    def fail_first(request) -> bool:
        is_first = s3.verbs.count(request.verb) == 1
        return is_first and (request.hang() if fault == "hang" else request.refuse(503, "SlowDown"))

    monkeypatch.setattr("kvstore.operations.backup.complete.link.TIMEOUT_SECONDS_MIN", 0.5)
    s3.fault, folder = fail_first, Bucket(URL)
    folder.put("a", iter([b"one", b"two"]))
    assert (folder.list(), read(folder, "a")) == ([("a", 6)], b"onetwo")
    folder.delete("a")
    assert not s3.files
    assert all(s3.verbs.count(verb) >= 2 for verb in ("PUT", "LIST", "GET", "DELETE"))


def test_request_to_an_unresponsive_server_times_out(s3: FaultyS3, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.operations.backup.complete.link.TIMEOUT_SECONDS_MIN", 0.1)
    monkeypatch.setattr("kvstore.operations.backup.complete.link.TIMEOUT_SECONDS_MAX", 0.1)
    s3.fault = lambda request: request.hang()
    with pytest.raises(drivers.TimedOut, match=URL):
        read(Bucket(URL), "a")


def test_a_download_resumes_as_long_as_it_makes_progress(s3: FaultyS3) -> None:
    s3.files["prod/a"] = data = os.urandom(4 << 20)
    s3.fault = lambda request: request.download(sent=600_000)
    assert read(Bucket(URL), "a") == data
    assert len(s3.verbs) > bucket.ATTEMPTS


def test_checksums_are_sent_only_to_a_bucket_that_demands_them(s3: FaultyS3) -> None:
    def demand(wanted: bool):
        def fault(request) -> bool:
            signed = request.headers["Authorization"]
            sent = {name in signed for name in ("x-amz-checksum-sha256", "x-amz-sdk-checksum-algorithm")}
            is_wrong = sent != {wanted and request.verb == "PUT"}
            return is_wrong and request.refuse(400, "MissingContentMD5" if wanted else "NotImplemented")

        return fault

    for is_locked in (False, True):
        s3.fault = demand(is_locked)
        (folder := Bucket(URL)).put(str(is_locked), b"data")
        assert read(folder, str(is_locked)) == b"data"
    assert len(s3.files) == 2


def test_errors_name_a_missing_permission_or_an_archived_file(s3: FaultyS3) -> None:
    s3.forbid("PUT", "GET", "LIST", "DELETE")
    folder = Bucket(URL)
    requests = {
        "PutObject": lambda: folder.put("a", b""),
        "GetObject": lambda: read(folder, "a"),
        "ListBucket": folder.list,
        "DeleteObject": lambda: folder.delete("a"),
    }
    for permission, request in requests.items():
        with pytest.raises(drivers.Forbidden, match=f"need the permission s3:{permission}$"):
            request()
    assert len(s3.verbs) == 4, "a refusal is not repeated"
    s3.fault = lambda request: request.refuse(403, "InvalidObjectState")
    with pytest.raises(drivers.Archived, match="first restore it"):
        read(folder, "a")


@pytest.mark.parametrize("latency", [0.01, 20])
@pytest.mark.parametrize("rate", [5_000, 440_000, 10**9])
def test_upload_window_adapts_when_the_link_slows_down(rate: int, latency: float) -> None:
    link = Link()
    for _ in range(10):
        link.succeeded(link.window, 0.01)
    assert link.window == WINDOW_BYTES_MAX
    arrived = []
    for _ in range(30):
        size = link.window
        seconds = latency + size / rate
        arrived.append(seconds <= link.timeout_for(size))
        link.succeeded(size, seconds) if arrived[-1] else link.timed_out(size)
    assert all(arrived[10:])
    assert seconds <= latency + 4


def test_large_upload_deadline_keeps_growing_even_if_small_requests_are_fast(monkeypatch: pytest.MonkeyPatch) -> None:
    def put(_self, _path: str, data: object, _chunk_bytes: int, seconds: float) -> None:
        if not isinstance(data, bytes):
            deadlines.append(seconds)
            raise drivers.TimedOut("too slow")

    monkeypatch.setattr(drivers.FolderDriver, "put", put)
    folder = Bucket("unused")
    deadlines = []
    folder.link.window = WINDOW_BYTES_MAX
    for _ in range(3):
        with pytest.raises(drivers.TimedOut):
            folder.put("large", [bytes(bucket.CHUNK_BYTES_MIN)] * 2)
        folder.put("small", b"")
    assert deadlines[2] >= 4 * deadlines[1] >= 16 * deadlines[0]
