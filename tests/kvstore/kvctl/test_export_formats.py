"""Tests exports as JSON and YAML, and exports and backups to standard output."""

import io
import json
import os
import random
from pathlib import Path

import pytest
import yaml

from kvstore.client import SyncClient, txn
from kvstore.kvctl.documents import Values, write_json_document, write_yaml_document
from kvstore.kvctl.importing.nested import read_nested
from kvstore.kvctl.importing.records import Format, Reading, Record
from kvstore.kvctl.importing.trees import parse_json
from kvstore.kvctl.importing.yaml_trees import parse_yaml
from kvstore.tasks import App
from tests.kvstore.client.clusters import Cluster
from tests.kvstore.kvctl import processes
from tests.kvstore.kvctl.in_process import Kvctl, app, kvctl
from tests.support.seed import seeds

__all__ = ["app", "kvctl"]

WORDS = [
    "/",
    "/",
    "/",
    "0",
    "1",
    "a",
    "no",
    "~",
    "<<",
    "[]",
    "010",
    ": ",
    " #",
    "é😀",
    *"\n\n\t\r \0\x85\u2028\ufeff'\"-=",
]


@pytest.mark.parametrize("seed", seeds("DOCUMENT_SEED"))
@pytest.mark.parametrize("format_", [Format.JSON, Format.YAML])
def test_import_reads_a_document_back_as_the_same_keys(format_: Format, seed: int) -> None:
    write, parse = (write_json_document, parse_json) if format_ is Format.JSON else (write_yaml_document, parse_yaml)
    chance = random.Random(seed)

    def text() -> str:
        return "".join(chance.choices(WORDS, k=chance.randrange(5)))

    for _ in range(100):
        texts = {text(): text() for _ in range(8)} | {"d/" * 2000: "deep"}
        values: Values = dict(texts)
        write(values, out := io.BytesIO())
        records = list(read_nested(parse(out.getvalue().decode()), Reading(format=format_)))
        read = [(record.key.decode(), record.value.decode()) for record in records if isinstance(record, Record)]
        assert sorted(read) == sorted(texts.items())


async def test_suffix_chooses_the_format(app: App, kvctl: Kvctl, tmp_path: Path) -> None:
    pairs = {"c/db/port": "5432", "c/hosts/0": "a", "c/hosts/1": "b", "c/motd": "one\ntwo\n", "c/motd/x": "no"}
    await app.client.txn(then=[txn.put(key, value) for key, value in pairs.items()])
    document = {"db": {"port": "5432"}, "hosts": ["a", "b"], "motd": "one\ntwo\n", "motd/x": "no"}
    (tmp_path / "folder.json").mkdir()
    for name in ("a.json", "a.yml", "folder.json", "json"):
        await kvctl("export", "--prefix=c/", str(tmp_path / name))

    assert json.loads((tmp_path / "a.json").read_text()) == document
    assert yaml.safe_load((tmp_path / "a.yml").read_text()) == document
    assert "motd: |\n  one\n  two\n" in (tmp_path / "a.yml").read_text()
    assert (tmp_path / "folder.json/db/port").read_text() == (tmp_path / "json/db/port").read_text() == "5432"
    refused = await kvctl("export", "--prefix=c/", str(tmp_path / "a.toml"))
    assert (refused.code, (tmp_path / "a.toml").exists()) == (2, False)


async def test_export_does_not_replace_a_pipe(kvctl: Kvctl, tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe.json")
    outcome = await kvctl("export", "--prefix=", str(pipe))
    assert (outcome.code, pipe.is_fifo()) == (2, True)


async def test_document_skips_the_bytes_that_it_cannot_hold(app: App, kvctl: Kvctl, tmp_path: Path) -> None:
    await app.client.txn(then=[txn.put(b"\xff", "v"), txn.put("logo", b"\xff")])
    for name, document in (("a.json", {}), ("a.yaml", {"logo": b"\xff"})):
        outcome = await kvctl("export", "--prefix=", str(tmp_path / name))
        assert (outcome.code, outcome.err.count("is not UTF-8")) == (5, 2 - len(document))
        assert yaml.safe_load((tmp_path / name).read_text()) == document


@pytest.mark.slow
def test_standard_output_gets_only_the_file(cluster: Cluster, tmp_path: Path) -> None:
    with SyncClient(cluster.endpoints) as client:
        client.put("c/a", "1")
    assert json.loads(processes.kvctl(cluster, "export", "--prefix=c/", "-").ok())["value"] == "MQ=="

    commands = {("snapshot", "save"): ("snapshot", "status")}
    if cluster.kind == "kvstore":
        commands["backup", "create"] = ("backup", "verify", "--deep")
    for save, check in commands.items():
        saved = processes.kvctl(cluster, *save, "-", "-w", "json")
        assert f'"size":{len(saved.ok())}' in saved.error
        (tmp_path / "piped.db").write_bytes(saved.out)
        assert processes.kvctl(cluster, *check, str(tmp_path / "piped.db")).ok()
