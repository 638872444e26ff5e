"""Tests import and export: round trips, skipped files, and resuming after a kill."""

import base64
import json
import os
import signal
import subprocess
import time
from pathlib import Path
from random import Random

import pytest

from kvstore.kvctl.commands.export import refusal
from kvstore.kvctl.importing.entries import decode_entry
from kvstore.kvctl.importing.records import Reading
from kvstore.kvctl.importing.trees import parse_json
from tests.kvstore.client.clusters import Cluster
from tests.kvstore.kvctl.processes import environment, kvctl, program

LIMIT = 1536 * 1024


def tree(root: Path) -> dict[str, bytes]:
    return {str(file.relative_to(root)): file.read_bytes() for file in root.rglob("*") if file.is_file()}


@pytest.fixture
def source(tmp_path: Path) -> Path:
    root = tmp_path / "src"
    for number in range(40):
        file = root / f"d{number % 3}" / f"f{number}.bin"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(Random(number).randbytes(number * 100))
    (root / "odd \u20ac name").write_bytes(b"\xff\x00")
    (root / "empty").write_bytes(b"")
    return root


@pytest.mark.slow
def test_folder_survives_import_and_export_byte_for_byte(cluster: Cluster, source: Path, tmp_path: Path) -> None:
    acked = tmp_path / "acked"
    outcome = kvctl(cluster, "import", str(source), "--prefix=f/", f"--acked={acked}")
    assert outcome.ok().startswith(b"acknowledged 42 (")
    records = [json.loads(line) for line in acked.read_bytes().splitlines()]
    assert {base64.b64decode(r["key"]) for r in records} == {b"f/" + os.fsencode(name) for name in tree(source)}
    assert all(r["revision"] > 0 for r in records)
    assert kvctl(cluster, "export", "--prefix=f/", str(tmp_path / "out")).ok().startswith(b"exported 42 keys")
    assert tree(tmp_path / "out") == tree(source)

    lines = tmp_path / "f.jsonl"
    kvctl(cluster, "export", "--prefix=f/", str(lines)).ok()
    kvctl(cluster, "import", str(lines), "--prefix=g/").ok()
    kvctl(cluster, "export", "--prefix=g/", str(tmp_path / "out2")).ok()
    assert tree(tmp_path / "out2") == tree(source)


@pytest.mark.slow
def test_files_that_cannot_be_imported_are_listed(cluster: Cluster, tmp_path: Path) -> None:
    root = tmp_path / "src"
    (root / "folder").mkdir(parents=True)
    (root / "fits").write_bytes(b"x" * (LIMIT - 200))
    (root / "larger").write_bytes(b"x" * LIMIT)
    (root / "link").symlink_to("fits")
    (root / "linked folder").symlink_to("folder")
    os.mkfifo(root / "pipe")
    outcome = kvctl(cluster, "import", str(root), "--prefix=o/", "-w", "json")
    outcome.failed(5, "4 files or lines were skipped")
    told = json.loads(outcome.out)
    assert told["acknowledged"] == 1
    assert sorted(told["left_out"]) == ["larger", "link", "linked folder", "pipe"]
    assert "skipped: larger: 1572864 bytes are over the request limit" in outcome.error
    assert kvctl(cluster, "get", "o/", "--prefix", "--keys-only").ok() == b"o/fits\n\n"
    # With kvctl's own limit raised, the server rejects the large file instead.
    outcome = kvctl(cluster, "import", str(root), "--prefix=o/", "--max-request-bytes=9999999")
    outcome.failed(5, "4 files or lines were skipped")
    assert "larger: 1572864 bytes are over the server's request limit" in outcome.error


@pytest.mark.slow
def test_import_stores_valid_json_lines_and_reports_invalid_ones(cluster: Cluster, tmp_path: Path) -> None:
    file = tmp_path / "in.jsonl"
    file.write_text(
        '{"key_utf8": "a", "value_utf8": "\u20ac"}\n\n{"key": "Yg==", "value": "/w=="}\nnonsense\n{"value": ""}\n'
    )
    outcome = kvctl(cluster, "import", str(file), "--prefix=l/")
    outcome.failed(5, "2 files or lines were skipped")
    assert "line 4" in outcome.error
    assert "line 5" in outcome.error
    assert kvctl(cluster, "get", "l/", "--prefix").ok() == "l/a\n€\nl/b\n".encode() + b"\xff\n"


@pytest.mark.slow
def test_export_skips_keys_that_would_escape_the_folder(cluster: Cluster, tmp_path: Path) -> None:
    out = tmp_path / "out"
    (out / "sub").mkdir(parents=True)
    (out / "leads out").symlink_to(tmp_path)
    for key in ("e/../up", "e//abs", "e/", "e/a", "e/a/b", "e/leads out/x/y", "e/sub", "e/ok/../../x"):
        kvctl(cluster, "put", key, "v").ok()
    outcome = kvctl(cluster, "export", "--prefix=e/", str(out), "-w", "json")
    outcome.failed(5, "7 keys were skipped")
    assert json.loads(outcome.out)["exported"] == 1
    assert (out / "a").read_bytes() == b"v"
    assert not (tmp_path / "x").exists()
    assert not (tmp_path / "up").exists()
    assert list(out.rglob(".kvctl-*")) == []


@pytest.mark.parametrize("name", [b"", b"/a", b"..", b"a/../b", b"a//b", b"a/", b"./a", b"a\0b"])
def test_unsafe_file_names_are_rejected(name: bytes) -> None:
    assert refusal(name)


def test_malformed_json_lines_are_rejected() -> None:
    for line in (b"[]", b"{", b'{"value":"eA=="}', b'{"key":"***"}', b'{"key":5}'):
        with pytest.raises(ValueError, match=r"."):
            decode_entry(parse_json(line.decode())[0], Reading())


def import_process(cluster: Cluster, source: Path, prefix: str, tmp_path: Path) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [
            program("kvctl"),
            f"--endpoints={','.join(cluster.endpoints)}",
            "import",
            str(source),
            f"--prefix={prefix}",
            f"--acked={tmp_path / 'acked'}",
            "--concurrency=1",
        ],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment(),
    )


def wait_for_lines(file: Path, count: int, process: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + 30
    while not file.exists() or len(file.read_bytes().splitlines()) < count:
        assert process.poll() is None
        assert time.monotonic() < deadline
        time.sleep(0.005)


@pytest.fixture
def many(tmp_path: Path) -> Path:
    root = tmp_path / "many"
    root.mkdir()
    for number in range(400):  # enough for twenty transactions
        (root / f"{number:04}").write_bytes(b"%04d" % number * 12_500)
    return root


@pytest.mark.slow
def test_import_resumes_after_being_killed(cluster: Cluster, many: Path, tmp_path: Path) -> None:
    process = import_process(cluster, many, "k/", tmp_path)
    wait_for_lines(tmp_path / "acked", 50, process)
    process.send_signal(signal.SIGKILL)
    process.communicate()
    before = [json.loads(line) for line in (tmp_path / "acked").read_bytes().splitlines()[:50]]
    # A deleted key and a changed file must be imported again.
    kvctl(cluster, "del", f"k/{before[0]['name']}").ok()
    (many / before[1]["name"]).write_bytes(b"changed")
    process = import_process(cluster, many, "k/", tmp_path)
    out, error = process.communicate(timeout=60)
    assert process.returncode == 0, error
    assert b"of them unchanged" in out
    kvctl(cluster, "export", "--prefix=k/", str(tmp_path / "out")).ok()
    assert tree(tmp_path / "out") == tree(many)
    after = {
        record["name"]: record["revision"] for record in map(json.loads, (tmp_path / "acked").read_bytes().splitlines())
    }
    assert len(after) == 400
    kept = [record for record in before[2:] if after[record["name"]] == record["revision"]]
    assert len(kept) == len(before) - 2


@pytest.mark.slow
def test_import_continues_when_a_member_dies(cluster: Cluster, many: Path, tmp_path: Path) -> None:
    process = import_process(cluster, many, "m/", tmp_path)
    wait_for_lines(tmp_path / "acked", 50, process)
    cluster.kill(0)
    cluster.start_member(0)
    out, error = process.communicate(timeout=60)
    assert process.returncode == 0, error
    assert b"acknowledged 400" in out
    cluster.wait_ready()
    kvctl(cluster, "export", "--prefix=m/", str(tmp_path / "out")).ok()
    assert tree(tmp_path / "out") == tree(many)
