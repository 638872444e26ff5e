"""Every flag, key of the YAML file, feature gate and metric of etcd, and the releases that have it: surface.tsv.

    make surface RELEASE=3.8.0      # reads that release into the table; `git diff` shows what is new. Needs Go.

The release is asked itself: a copy of its module gets two small files that print what it knows (embed/, etcdmain/).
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
# A part of what Go calls a type -> what it is to a user. The first that is found counts.
TYPES = {
    "ignored": "ignored",
    "selective": "text",  # one of a few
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
    name: str  # a key within a section: section.key
    type: str  # of a metric its labels too; of an RPC nothing
    default: str
    releases: str  # 3.5 3.6 3.7

    @property
    def newest(self) -> tuple[int, ...]:
        return _order(self.releases.split()[-1])


def _order(release: str) -> tuple[int, ...]:
    return tuple(map(int, release.split(".")))


def table() -> list[Name]:
    return [Name(*line.split("\t")) for line in FILE.read_text().splitlines()[1:]]


def releases() -> list[str]:
    """All that the table knows, the oldest first."""
    return sorted({release for one in table() for release in one.releases.split()}, key=_order)


def ask(release: str) -> str:
    """What the release of that number, such as 3.7.4, prints about itself."""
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
    """Type and default are those of the newest release that has the name."""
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
