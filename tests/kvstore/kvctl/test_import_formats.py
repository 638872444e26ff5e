"""An import either stores each record of a file as written, or is rejected with the line and the cause."""

import json
from pathlib import Path
from typing import Any

import pytest

from kvstore.kvctl.failures import Failure, LeftOut
from kvstore.kvctl.importing.records import Format, Leased, Reading
from kvstore.kvctl.importing.sources import Source
from tests.kvstore.client.clusters import Cluster
from tests.kvstore.kvctl.processes import kvctl

CITY = {"app/city": "Zürich €"}
SAMPLES = {
    "a.jsonl": '{"key_utf8": "app/city", "value_utf8": "Zürich €"}\n',
    "etcd.json": '{"header":{"revision":2},"kvs":[{"key":"YXBwL2NpdHk=","value":"WsO8cmljaCDigqw="}],"count":1}\n',
    "consul.json": '[\n\t{"key": "app/city", "flags": 0, "value": "WsO8cmljaCDigqw="}\n]\n',
    "a.json": '{\n"app": {"city": "Zürich €"}}\n',
    "a.yaml": "# a comment\napp:\n  city: Zürich €\n",
    "a.toml": '[app]\ncity = "Zürich €"\n',
    ".env": '# a comment\nexport app/city="Zürich €" # another\n',
    "a.csv": "sep=;\nSettings;\n\nKey;Value\napp/city;Zürich €\n;\n",
    "a.tsv": "value\tnote\tkey\nZürich €\t\tapp/city\n",
}
LEASED = '{"kvs": [{"key": "YQ==", "value": "MQ==", "lease": 7}]}'
BOMB = "a0: &a0 [x, x]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(40))


def imported(file: Path, data: str | bytes, **options: Any) -> dict[str, str]:
    file.write_bytes(data.encode() if isinstance(data, str) else data)
    with Source(file, b"", Reading(**options), 1000, False, LeftOut()).checked() as (items, _):
        return {item.key.decode(): item.load().decode() for item in items}


@pytest.mark.parametrize("name", SAMPLES)
def test_each_format_is_read_in_common_encodings_and_line_endings(name: str, tmp_path: Path) -> None:
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-32"):
        for end in ("\n", "\r\n", "\r"):
            for file in (name, "unnamed"):
                assert imported(tmp_path / file, SAMPLES[name].replace("\n", end).encode(encoding)) == CITY


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "cp1250", "cp1252"])
def test_encoding_without_a_byte_order_mark_must_be_named(encoding: str, tmp_path: Path) -> None:
    for name, text in {".env": SAMPLES[".env"], "a.csv": SAMPLES["a.csv"], "a.properties": "app/city=Zürich €"}.items():
        with pytest.raises(Failure, match="--encoding"):
            imported(tmp_path / name, text.encode(encoding))
        assert imported(tmp_path / name, text.encode(encoding), encoding=encoding) == CITY
        assert imported(tmp_path / name, text.encode("utf-8-sig"), encoding=encoding) == CITY


@pytest.mark.parametrize(("encoding", "cause"), [("nope", "unknown"), ("hex", "unknown"), ("utf-16", "not valid")])
def test_wrong_name_of_an_encoding_is_refused(encoding: str, cause: str, tmp_path: Path) -> None:
    with pytest.raises(Failure, match=cause):
        imported(tmp_path / ".env", "A=1\n", encoding=encoding)


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        (
            "a.yaml",
            "no: no\nb: 010\nc: 1.10\nd: 2026-1-5\ne: ~",
            {"no": "no", "b": "010", "c": "1.10", "d": "2026-1-5", "e": ""},
        ),
        ("a.yaml", "a: &a {x: 1, y: 2}\nb: {y: 3, <<: *a}", {"a/x": "1", "a/y": "2", "b/x": "1", "b/y": "3"}),
        ("a.yaml", "a: [x, []]\n---\nb: !!binary eA==\n---\n", {"a/0": "x", "a/1": "[]", "b": "x"}),
        (
            "a.json",
            f'{{"a": 1.10, "b": 1e400, "c": {"9" * 30}, "d": {{}}}}',
            {"a": "1.10", "b": "1e400", "c": "9" * 30, "d": "{}"},
        ),
        (
            "a.toml",
            "a = 1.10\nb = true\nc = 2026-01-05T18:00:00Z",
            {"a": "1.10", "b": "true", "c": "2026-01-05T18:00:00Z"},
        ),
        ("a.jsonl", '{"key_utf8": 7, "value_utf8": {"a": [1.0, null, "x"]}}', {"7": '{"a":[1.0,null,"x"]}'}),
        ("a.jsonl", '[\n{"key_utf8": "a",\n"value_utf8": "1"}]', {"a": "1"}),
        ("a.json", '{"packages": {"": {"name": "a"}}}', {"packages//name": "a"}),
        ("a.json", '{"key": "YQ==", "version": 1}', {"key": "YQ==", "version": "1"}),
        ("a.json", '{"key": "a", "flags": ["x"]}', {"key": "a", "flags/0": "x"}),
        ("a.json", '{"kvs": ["a"]}', {"kvs/0": "a"}),
        ("unnamed", '["a"]', {"0": "a"}),
        ("a.properties", '! a\nb: "1" #2\nc\\ d=caf\\u00e9\\\n  \\:', {"b": '"1" #2', "c d": "café:"}),
        ("a.jsonl", '# a comment\n{"Key": "YWJj", "mod_revision": 2}', {"abc": ""}),
        (
            ".env",
            'A=x#y # z\nB=\'1\n\\n\'\nC="\\n\\""\nD=\nE=${A}',
            {"A": "x#y", "B": "1\n\\n", "C": '\n"', "D": "", "E": "${A}"},
        ),
        ("a.csv", 'key,value\na,"1,\n""2"""\nb, 007\n', {"a": '1,\n"2"', "b": " 007"}),
        ("a.csv", "key,value\n#general,on\n# a note\ndash,-\n", {"#general": "on", "dash": "-"}),
        ("a.csv", "key,value\n#general,\n#,5\n-,-\n", {"#general": "", "#": "5", "-": "-"}),
        ("a.yaml", "a: |\t# make\n  \tcc\t-c\t\n  \t# x\n  \t\nb: 1", {"a": "\tcc\t-c\t\n\t# x\n\t\n", "b": "1"}),
        ("a.yaml", 'a:\n-\t"x\t\\\t"\n\t\n\t# note\nb: !!str\t1\n\t', {"a/0": "x\t\t", "b": "1"}),
        ("a.yaml", "a:\t1\t# one\nb: x\ty\t\nc: [\n\td]", {"a": "1", "b": "x\ty", "c/0": "d"}),
    ],
)
def test_values_stay_as_written(name: str, text: str, expected: dict[str, str], tmp_path: Path) -> None:
    assert imported(tmp_path / name, text) == expected


@pytest.mark.parametrize(
    ("name", "data", "cause"),
    [
        ("a.json", '{"a": 1,\n"a": 2}', "line 1, key 'a': the key \"a\" gets another value at line 2"),
        ("a.json", '{"a/b": 1,\n"a": {"b": 2}}', "another value at line 2"),
        ("a.json", '{"a/b": 1, "a": {"b": 2}}', "pass another --separator; nothing"),
        ("a.json", '{"key": "name",\n"value": "test"}', "--format json"),
        ("a.json", '{"key": "colour",\n"value": "dark red"}', "--format json"),
        ("a.json", '{\n"": 1}', "line 2, key '': an empty key"),
        ("a.yaml", "a: [x]\n---\na: [x, y]", "line 3: an earlier document has another value for 'a'"),
        ("a.yaml", "a: {b: 1}\n---\na: off", "--document N"),
        ("a.properties", "a=1\\\n2\nb=C:\\users", "line 3: \\u needs"),
        ("a.properties", "a=1\n\\\n# b", "line 2: the line has only a backslash"),
        (".env", "A=`x`", "line 1: backticks"),
        ("a.jsonl", '{"key_utf8": "a", "expires_at": "2030-01-01"}', '"expires_at" must be'),
        ("a.jsonl", '{"key_utf8": "a", "expires_at": "9999-01-01T00:00Z"}', '"expires_at" must be'),
        ("a.json", '{"a": 1,\n"b": "x', "line 2, column 6: not valid JSON: the file ends"),
        ("a.json", '{"a": "\\ud800"}', "surrogate"),
        ("a.json", '{"a":' * 5000 + "1" + "}" * 5000, "nested too deeply"),
        ("a.json", '{"a": 1 // one\n}', "line 1, column 9: not valid JSON: JSON has no comments"),
        ("a.json", "", "no records"),
        ("a.json", '{"kvs": [{"key": "YQ=="}]}', "--keys-only"),
        ("a.json", '{"kvs": [{"key": "YQ==", "value": "MQ=="}], "more": true}', "incomplete"),
        ("a.jsonl", '{"key": "mode", "value": "prod"}', 'line 1: "key" could be base64 or plain text'),
        ("a.jsonl", '{"key_utf8": "mode", "value": "prod"}', '"value" could be base64'),
        ("a.jsonl", '{"key_utf8": "a", "val": "x"}', "but 'val'"),
        ("a.jsonl", '{"key": "YQ==", "erased": true}', "erased"),
        ("a.yaml", "a: {x: 1}\na: {y: 1}", "line 1 has the same name"),
        ("a.yaml", "a: 1\nb: !Ref c", "line 2: the tag !Ref"),
        ("a.yaml", 'a: 1\nb: "C:\\U12345678"', "line 2: not valid YAML: the number in an escape sequence"),
        ("a.yaml", 'a: "\\UFFFFFFFF"', "line 1: not valid YAML: the number in an escape sequence"),
        ("a.yaml", "é:\n\tb: 1", "line 2: found character '\\t' that cannot start any token; replace the tab"),
        ("a.yaml", "a:\n  b: 1\n \tc: 2", "replace the tab"),
        ("a.yaml", "a: éééééé\nb: \x01\n\n\n", "line 2: not valid YAML"),
        pytest.param("a.yaml", "[" * 100_000, "nested too deeply", id="deep YAML"),
        ("a.yaml", "a: &a [*a]", "contains it"),
        pytest.param("a.yaml", BOMB, "aliases expand", id="alias bomb"),
        ("a.yaml", "a:\n  b:\xa01\n  c: 2", "line 2 has a no-break space"),
        ("a.toml", "a = 1\na = 2\n", "line 2"),
        ("a.toml", "a = 1\nb =\xa02\n", "line 2 has a no-break space"),
        (".env", 'A=1\nB="x\n', "line 2: the quote is never closed"),
        (".env", 'A="1\n2"\nB\n', "line 3: not of the form"),
        (".env", "A=" + "x" * 1000, "line 1: 1000 bytes are over the request limit"),
        (".env", "A=1\nB=Привет".encode("cp1251"), "line 2: not valid UTF-8"),
        (".env", "A=é\n".encode() + b"B=\xe9\n", "line 2: not valid UTF-8"),
        ("a.csv", 'key,value\na,"1\n2"\nb,1,5\n', "line 4: expected 2 cells but found 3"),
        ("a.csv", 'key,value\na,"1\n', "line 2: a quote is misplaced, or the file is truncated"),
        ("a.csv", "a,1\nb,2\n", "no header"),
        ("a.csv", "key,value\n# network,\nport,80\n", "line 2: this row may be a comment"),
        ("a.csv", "key,value\n# hosts, ports\n", "line 2: this row may be a comment"),
        ("a.txt", "| key | value |\n|:----|------:|\n| a | 1 |\n", "line 2: this row is the rule of a Markdown"),
        ("a.txt", "| key | value |\n| a   | 1     |\n", "line 2: spaces after the value"),
        pytest.param("a.csv", b"key,value\n" + b"a,1\n" * 9000 + b"\xe9,1\n", "line 9002: not valid", id="late byte"),
        (".env", b"A=1\nB=\xc3", "line 2: not valid UTF-8"),
        ("a.properties", "a=1".encode("utf-16-le"), "--encoding"),
    ],
)
def test_invalid_or_ambiguous_file_is_rejected_with_the_cause(
    name: str, data: str | bytes, cause: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(Failure, match="nothing was imported") as refusal:
        imported(tmp_path / name, data)
    assert cause in capsys.readouterr().err + str(refusal.value)


def test_options_resolve_ambiguous_files(tmp_path: Path) -> None:
    file = tmp_path / "unnamed"
    assert imported(file, '{"key": "mode", "value": "prod"}', base64=False) == {"mode": "prod"}
    assert imported(file, "a;1,5\nb;2\n", key_column="1", value_column="2") == {"a": "1,5", "b": "2"}
    assert imported(file, "A=Привет".encode("cp1251"), encoding="cp1251") == {"A": "Привет"}
    assert imported(file, "a: {b: 1}", separator=".") == {"a.b": "1"}
    assert imported(file, LEASED, leased=Leased.KEEP) == {"a": "1"}
    assert imported(file, LEASED) == {}


def test_node_and_python_dotenv_dialects_parse_differently(tmp_path: Path) -> None:
    file = tmp_path / ".env"
    text = "A=x#y\nB=`z`\nC=\"\\t\\n\" # c\nD='it\\'s\n'"
    assert imported(file, text, format=Format.ENV_NODE) == {"A": "x", "B": "z", "C": "\\t\n", "D": "it\\'s\n"}
    assert imported(file, text, format=Format.ENV_PYTHON) == {"A": "x#y", "B": "`z`", "C": "\t\n", "D": "it's\n"}


@pytest.mark.parametrize(
    ("name", "text", "warning"),
    [
        (".env", "A=x#y\nB=1", 'env-node gives other values for "A";'),
        (".env", "A='\\\\'", 'env-python gives other values for "A";'),
        (".env", 'A="x\\n" # y', ""),
        ("unnamed", "a=Order #1", "properties gives other values"),
        ("unnamed", "a: Order #1", "properties gives other values"),
        ("a.yaml", "a: 1\n---\nb: 2", "2 documents are merged"),
        ("a.yaml", "a:\n  b:\xa01", "no-break space"),
        ("a.jsonl", '{"key_utf8": "a"}', "without a value"),
        ("a.json", '[{"key": "a", "flags": "0", "value": "MQ=="}]', ""),
        ("a.yaml", "---\na: 1\n---\n", ""),
        ("a.csv", "key,value\na,1\n#network,\n", "is stored as a key (first at line 3)"),
        ("a.csv", "key,value\n# a note\na,1\n", "comments are not stored (first at line 2)"),
        ("a.jsonl", '{"key_utf8": "a", "value_utf8": "1", "ttl": 5}', "not stored"),
    ],
)
def test_doubtful_input_is_imported_with_a_warning(
    name: str, text: str, warning: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    imported(tmp_path / name, text)
    printed = capsys.readouterr().err
    assert warning in printed if warning else not printed


def test_document_option_selects_one_yaml_document(tmp_path: Path) -> None:
    assert imported(tmp_path / "a.yaml", "a: 1\n---\na: 2", document=2) == {"a": "2"}
    with pytest.raises(Failure, match="no document 2"):
        imported(tmp_path / "a.yaml", "a: 1", document=2)
    with pytest.raises(Failure, match="does not apply"):
        imported(tmp_path / ".env", "A=1", document=2)


@pytest.mark.parametrize("fields", ['"key": "a", "flags": 0', '"key": "YQ==", "mod_revision": 2'])
def test_etcd_or_consul_dump_is_never_imported_without_base64_decoding(
    fields: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(Failure):
        imported(tmp_path / "a.json", f'[{{{fields}, "value": "new name"}}]')
    assert "--no-base64" not in capsys.readouterr().err
    with pytest.raises(Failure):
        imported(tmp_path / "a.json", f'[{{{fields}, "value": "ZGIx"}}]', base64=False)


@pytest.mark.slow
def test_dry_run_and_rejected_import_write_nothing(cluster: Cluster, tmp_path: Path) -> None:
    command = ("import", "-", "--prefix=stdin/")
    preview = kvctl(cluster, *command, "--dry-run", "-wjson", stdin=b"A=1\n")
    assert json.loads(preview.ok()) == {"name": "line 1", "key": "c3RkaW4vQQ==", "value": "MQ=="}
    kvctl(cluster, *command, stdin=b"B=2\noops\n").failed(1, "nothing was imported")
    kvctl(cluster, *command, "--skip-invalid", stdin=b"C=3\noops\n").failed(5, "skipped")
    assert kvctl(cluster, "get", "stdin/", "--prefix").ok() == b"stdin/C\n3\n"
