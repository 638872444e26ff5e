"""docs/reference/etcd-compatibility.md: every RPC, setting, endpoint and metric of etcd 3.5 to 3.7, and what becomes of it here.

    make compatibility      # writes it anew, in seconds

etcd's names are those of surface/surface.tsv; what is here is asked of our table of settings and of running members.
Only the words about a difference are written, in compatibility_words.py: a name that needs some and has none fails, and
so do words that nothing needs.
"""

import json
import re
import tempfile
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import grpc

from kvstore.gateway.routes import ROUTES
from kvstore.settings.compatible import GATES
from kvstore.settings.file import read_file
from kvstore.settings.flags import SETTINGS
from tests.compat.conformance.compatibility_words import (
    ABSENT_METRICS,
    DIFFERENT_METRICS,
    DIFFERENT_RPCS,
    DIFFERENT_SETTINGS,
    ENDPOINTS,
    INTRODUCTIONS,
    UNSERVED_SETTINGS,
)
from tests.compat.conformance.surface.table import Name, releases, table
from tests.support.cluster import Cluster

FILE = Path(__file__).parents[3] / "docs/reference/etcd-compatibility.md"
COMMAND = "make compatibility"
CALL_SECONDS = 8.0  # an absent RPC that is refused later than this counts as present
RELEASES = releases()
HEAD = f"""# Compared with etcd, name by name

Made by `{COMMAND}` from running members of ours and [the names](../tests/conformance/surface/surface.tsv) that etcd
{", ".join(RELEASES)} have; a test asks again. What the answers are is another question:
[the differential test](DIFFERENTIAL.md).

*Same* is there and means the same. What came later or went is marked: *3.6-* is there since 3.6, *-3.6* was until 3.6.
"""
STATUSES = ("same", "differs", "no effect", "refused", "absent")


@dataclass(frozen=True)
class Row:
    name: str
    status: str  # one of STATUSES
    words: str = ""
    releases: str = " ".join(RELEASES)

    def __str__(self) -> str:
        first, *_, last = self.releases.split() * 2
        span = f"{first.replace(RELEASES[0], '')}-{last.replace(RELEASES[-1], '')}"
        return f"`{self.name}`" if span == "-" else f"`{self.name}` *{span}*"


def names(kind: str) -> list[Name]:
    return [one for one in table() if one.kind == kind]


def rpcs(target: str) -> Iterator[Row]:
    """Each one is called, with a message of defaults: who does not serve it says so."""
    paths = {route.method: path for path, route in sorted(ROUTES.items(), key=lambda item: len(item[0]), reverse=True)}
    with grpc.insecure_channel(target) as channel:
        # On the wire a message is a message, whether one is wanted or many. All at once, since some wait for ever.
        calls = [(one, channel.unary_stream(f"/{one.name}")(b"", timeout=CALL_SECONDS)) for one in names("rpc")]
        for one, call in calls:
            status = "absent" if _is_absent(call) else "differs" if one.name in DIFFERENT_RPCS else "same"
            path = paths.get(f"/{one.name}")
            words = (DIFFERENT_RPCS.get(one.name), path and f"`{path}`")
            yield Row(one.name, status, "; ".join(filter(None, words)), one.releases)


def _is_absent(call: grpc.Call) -> bool:
    try:
        next(iter(call), None)
    except grpc.RpcError as error:
        return error.code() is grpc.StatusCode.UNIMPLEMENTED  # type: ignore[attr-defined]
    finally:
        call.cancel()
    return False


def settings() -> Iterator[Row]:
    """The flags, and those keys of the file that are no flag of etcd's."""
    flags = {one.name for one in names("flag")}
    for one in [*names("flag"), *names("key")]:
        flag = one.name if one.kind == "flag" else flag_of(one.name) if one.type != "section" else ""
        if one.kind == "key" and (flag in flags or not flag):
            continue
        status = _treatment(flag)
        yield Row(one.name, *_explained(one.name, status, DIFFERENT_SETTINGS, UNSERVED_SETTINGS), one.releases)
    for one in names("gate"):
        status = "refused" if one.name not in GATES else "same" if GATES[one.name] else "no effect"
        yield Row(one.name, *_explained(one.name, status, DIFFERENT_SETTINGS, UNSERVED_SETTINGS), one.releases)


def flag_of(key: str) -> str:
    """The flag that a key of the YAML file stands for here. Raises SettingsError when there is none."""
    document: object = ""
    for part in reversed(key.split(".")):
        document = {part: document}
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        json.dump(document, file)
        file.flush()
        [flag] = read_file(Path(file.name), [])
    return flag


def _treatment(flag: str) -> str:
    setting = SETTINGS.get(flag)
    if setting is None:
        return "same" if flag == "version" else "refused"  # kvstore-etcd --version
    return "same" if setting.accepts is None else "no effect" if setting.ignored else "refused"


def _explained(name: str, status: str, different: Mapping[str, str], missing: Mapping[str, str]) -> tuple[str, str]:
    if status == "same":
        return ("differs", different[name]) if name in different else ("same", "")
    return status, next((words for pattern, words in missing.items() if re.fullmatch(pattern, name)), "")


def endpoints(url: str) -> Iterator[Row]:
    for path, words in ENDPOINTS.items():
        status = "absent" if _get(url + path) == 404 else "differs" if words else "same"
        yield Row(path, status, words)


def _get(url: str) -> int:
    try:
        with urllib.request.urlopen(url, timeout=10) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        return error.code


def metrics(here: Mapping[str, tuple[str, list[str]]]) -> Iterator[Row]:
    for one in names("metric"):
        status, words = _explained(
            one.name, "same" if one.name in here else "absent", DIFFERENT_METRICS, ABSENT_METRICS
        )
        if status == "same":
            kind, *labels = one.type.split()
            theirs = (kind, sorted(labels) if here[one.name][1] else [])  # without a sample there are no labels
            assert here[one.name] == theirs, f"{one.name} is not as etcd's, which is {theirs}"
        yield Row(one.name, status, words, one.releases)


def shapes(exposition: str) -> dict[str, tuple[str, list[str]]]:
    """By metric: its type, and the labels of its last sample, sorted."""
    kinds = dict(re.findall(r"^# TYPE (\S+) (\S+)", exposition, re.MULTILINE))
    labels = {}
    for name, inside in re.findall(r"^(\w+)(?:{(.*)})? ", exposition, re.MULTILINE):
        base = name if name in kinds else re.sub("_(bucket|count|sum)$", "", name)
        labels[base] = sorted(set(re.findall(r'(\w+)="', inside)) - {"le", "quantile"})
    return {name: (kind, labels.get(name, [])) for name, kind in kinds.items()}


def ask() -> tuple[dict[str, list[Row]], set[str]]:
    """The rows by title, and the names of our metrics."""
    with tempfile.TemporaryDirectory() as folder, Cluster(3, Path(folder), flags=["--metrics=extensive"]) as cluster:
        leader = cluster.wait_leader()
        tables = {
            "RPCs": list(rpcs(leader.target)),
            "Settings": list(settings()),
            "HTTP endpoints": list(endpoints(leader.client_url)),
        }
        with urllib.request.urlopen(f"{leader.client_url}/metrics", timeout=10) as answer:
            here = shapes(answer.read().decode())
        return tables | {"Metrics": list(metrics(here))}, set(here)


def document(tables: Mapping[str, list[Row]]) -> str:
    parts = [HEAD]
    for title, rows in tables.items():
        without = [row.name for row in rows if row.status != "same" and not row.words]
        assert not without, f"say in compatibility_words.py why, or how: {without}"
        parts.append(f"\n## {title}\n\n{INTRODUCTIONS[title]}\n")
        parts += [_part([row for row in rows if row.status == status], status) for status in STATUSES]
    return "".join(parts)


def _part(rows: list[Row], status: str) -> str:
    """What has the same words stands in one line."""
    by_words: dict[str, list[str]] = {}
    for row in rows:
        by_words.setdefault(row.words, []).append(str(row))
    if not rows:
        return ""
    if [*by_words] == [""]:
        return f"\n**{status.capitalize()}** ({len(rows)}): {', '.join(by_words[''])}\n"
    lines = [f"| {', '.join(found)} | {words} |\n" for words, found in by_words.items()]
    return f"\n| {status} ({len(rows)}) | |\n|---|---|\n{''.join(lines)}"


if __name__ == "__main__":
    FILE.write_text(document(ask()[0]))
    print(f"written: {FILE}")
