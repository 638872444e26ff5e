"""Maintains surface.tsv: every flag, YAML key, feature gate and metric of etcd, with the releases that have it.

    python -m tests.compat.conformance.surface.table 3.8.0  # adds that release; `git diff` shows what is new. Needs Go.

The names come from the release's own code: two small files (embed/, etcdmain/) are added to a copy of its module, and
print them.
"""

import json
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Iterator
from dataclasses import astuple, dataclass, replace
from pathlib import Path

HERE = Path(__file__).parent
FILE = HERE / "surface.tsv"
MODULE = "go.etcd.io/etcd/server/v3"
# Maps a substring of a Go type's name to the type that a user sees. The first match wins.
TYPES = {
    "ignored": "ignored",
    "selective": "text",  # one of a fixed set of values
    "duration": "duration",
    "bool": "bool",
    "int": "int",
    "urls": "urls",
    "strings": "list",
    "[]": "list",
    "section": "section",
}


@dataclass(frozen=True, order=True)
class Name:
    kind: str  # flag, key, gate, rpc or metric
    name: str  # a key within a section is written section.key
    type: str  # includes a metric's labels; empty for an RPC
    default: str
    releases: str  # such as "3.5 3.6 3.7"

    @property
    def newest(self) -> tuple[int, ...]:
        return _order(self.releases.split()[-1])


def _order(release: str) -> tuple[int, ...]:
    return tuple(map(int, release.split(".")))


def table() -> list[Name]:
    return [Name(*line.split("\t")) for line in FILE.read_text().splitlines()[1:]]


def releases() -> list[str]:
    """Return all releases in the table, oldest first."""
    return sorted({release for one in table() for release in one.releases.split()}, key=_order)


def ask(release: str) -> str:
    """Build an etcd release, such as 3.7.4, with the extra files, and return the list of names that it prints."""
    with tempfile.TemporaryDirectory() as folder:

        def go(*arguments: str) -> str:
            return subprocess.run(["go", *arguments], cwd=folder, stdout=subprocess.PIPE, check=True, text=True).stdout

        shutil.copy(HERE / "main.go", folder)
        go("mod", "init", "surface")
        go("get", f"{MODULE}@v{release}")
        zipfile.ZipFile(json.loads(go("mod", "download", "-json", MODULE))["Zip"]).extractall(folder)
        copy = f"{MODULE}@v{release}"
        for package in ("embed", "etcdmain"):
            shutil.copy(HERE / package / "surface.go", Path(folder) / copy / package)
        go("mod", "edit", f"-replace={MODULE}=./{copy}")
        return go("run", "-mod=mod", ".")


def names(printed: str, release: str) -> Iterator[Name]:
    for line in printed.splitlines():
        gate = re.match(r"(\w+)=true\|false \((\w+) - default=(\w+)\)", line)
        if gate:
            yield Name("gate", gate[1], gate[2].lower(), gate[3], release)
        elif line.count("\t") == 3:
            kind, name, type_, default = line.split("\t")
            if kind == "metric":
                how, _, labels = type_.partition(" ")
                type_ = " ".join([re.sub(r"^\*prometheus\.|vec$", "", how.lower()), *labels.split(",")]).strip()
            elif kind != "rpc":
                type_ = next((ours for part, ours in TYPES.items() if part in type_.lower()), "text")
            yield Name(kind, name, type_, default, release)


def merge(known: list[Name], new: list[Name], release: str) -> list[Name]:
    """Merge a release's names into the table. A name's type and default come from the newest release that has it."""
    merged = {}
    for one in known:
        others = " ".join(other for other in one.releases.split() if other != release)
        if others:
            merged[one.kind, one.name] = replace(one, releases=others)
    for one in new:
        old = merged.get((one.kind, one.name), one)
        have = sorted({*old.releases.split(), release}, key=_order)
        merged[one.kind, one.name] = replace(old if old.newest > one.newest else one, releases=" ".join(have))
    return sorted(merged.values())


def main(release: str) -> None:
    short = release.rpartition(".")[0]
    rows = merge(table(), list(names(ask(release), short)), short)
    lines = ["kind\tname\ttype\tdefault\treleases", *("\t".join(astuple(row)) for row in rows)]
    FILE.write_text("\n".join(lines) + "\n")
    print(f"written: {FILE}")


if __name__ == "__main__":
    main(sys.argv[1])
