"""Fuzzes the file formats of `kvctl import`. Two bytes select the file name and the options; the rest is the file.

A file must either be rejected with an error message, or yield records that survive an export and another import. A JSON
document must yield the same values as it does with Python's json module.
"""

import io
import json
from collections.abc import Iterator
from contextlib import redirect_stderr
from pathlib import Path
from typing import Any

from kvstore.kvctl.failures import Failure, LeftOut
from kvstore.kvctl.formats import base64_text
from kvstore.kvctl.importing.records import Format, Leased, Reading
from kvstore.kvctl.importing.sources import Source
from tests.kvstore.fuzz.guided.support import scratch

MODULES = (
    *(
        f"kvstore.kvctl.importing.{name}"
        for name in (
            "detection",
            "dialects",
            "dumps",
            "entries",
            "entry_encoding",
            "entry_fields",
            "env",
            "nested",
            "readers",
            "sources",
            "table",
            "yaml_trees",
        )
    ),
    *("kvstore.kvctl.importing.text", "kvstore.kvctl.importing.trees", "yaml.scanner", "yaml.composer", "tomllib"),
)
WORDS = (
    *(b"\\ud800", b"\\UFFFFFFFF", b"\\U0011", b"\\x", b"\xff\xfe", b"\xef\xbb\xbf", b"\r\n", b"\xc2\x85", b"[" * 64),
    *(b"NaN", b"null", b"sep=", b"%YAML 1.1\n---\n", b"%TAG ! ", b"!!set ", b"!<%ff> ", b"? ", b'"""', b"9" * 64),
    *(b'"lease":1,', b'"more":true,', b'"erased":true,', b'"type":"DELETE",', b'"key_utf8"', b'"value_utf8"'),
)

FILES = {
    "a.jsonl": '{"key": "YQ==", "value": "MQ==", "lease": 2}\n# b\n{"key_utf8": "b", "value_utf8": {"c": [1.0]}}\n',
    "etcd": '{"header":{"revision":2},"kvs":[{"key":"YXBwL2E=","value":"MQ==","lease":0}],"count":1}\n',
    "consul": '[\n\t{"key": "app/a", "flags": 0, "value": "MQ=="}\n]\n',
    "a.json": '{"a": {"b": "Zürich \\u20ac", "c": [1.10, true, null, {}]}}\n',
    "a.yaml": 'a: &a {x: "\\u20ac", y: [2]}\nb:\n  <<: *a\n  z: |\n    text\n---\nc: !!binary eA==\n',
    "a.toml": '[a]\nb = "Zürich"\nc = [1.10, true, 0x1f, 2026-01-05T18:00:00Z]\n[[d]]\ne.f = {}\n',
    ".env": "# a\nexport A=\"1\\n\" # b\nB='2\n'\nC=${A}\n",
    "a.csv": 'sep=;\nTitle;\n\nKey;Value\na;"1;\n""2"""\n;\n',
    "hand.jsonl": '{"key_utf8": "a", "value": "MQ=="}\n{"key": "YQBh", "flags": 1}\n',
    "table": "value\tnote\tkey\nZürich\t\ta\n",
}
OPTIONS: list[dict[str, Any]] = [
    {},
    {"key_column": "1", "value_column": "2"},
    {"key_column": "a", "value_column": "b"},
    {"base64": True, "leased": Leased.KEEP},
    {"base64": False, "leased": Leased.SKIP, "allow_empty": True},
    *({"encoding": name} for name in ("utf-16", "cp1250", "shift_jis")),
    *({"format": format_} for format_ in Format),
]


def seeds() -> list[bytes]:
    files = enumerate(FILES.values())
    return [bytes([number, 0]) + text.encode(encoding) for number, text in files for encoding in ("utf-8", "utf-16")]


def check(data: bytes) -> bool:
    name, options = data[:2].ljust(2, b"\0")
    reading = Reading(**OPTIONS[options % len(OPTIONS)])
    with scratch() as folder, redirect_stderr(io.StringIO()):
        path = folder / list(FILES)[name % len(FILES)]
        path.write_bytes(data[2:])
        try:
            records = _imported(path, reading, skip_invalid=options > 127)
        except Failure:
            return False
        if reading.format is Format.JSON and options <= 127 and data[2:].isascii() and not reading.encoding:
            _compare_with_json(data[2:], records)
        lines = [
            {"key": base64_text(key), "mod_revision": 2, "value": base64_text(value)} for key, value in records.items()
        ]
        (folder / "export.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
        assert _imported(folder / "export.jsonl", Reading(), skip_invalid=False) == records
    return True


def _imported(path: Path, reading: Reading, skip_invalid: bool) -> dict[bytes, bytes]:
    with Source(path, b"", reading, 4000, skip_invalid, LeftOut()).checked() as (items, _):
        return {item.key: item.load() for item in items}


def _compare_with_json(data: bytes, records: dict[bytes, bytes]) -> None:
    try:
        document = json.loads(data, parse_int=str, parse_float=str, parse_constant=str)
    except ValueError as error:
        assert not records or "Extra data" in str(error) or b"\0" in data  # noqa: PT017  # several documents, UTF-16
    else:
        assert {key[1:].encode(): value.encode() for key, value in _leaves(document, "") if key} == records


def _leaves(value: Any, path: str) -> Iterator[tuple[str, str]]:
    if value and isinstance(value, dict | list):
        for name, child in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _leaves(child, f"{path}/{name}")
    else:
        yield path, "" if value is None else value if isinstance(value, str) else json.dumps(value)
