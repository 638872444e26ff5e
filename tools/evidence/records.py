"""Each job's last verdict: a line in the file of the job's family. Earlier verdicts are in git."""

import hashlib
import json
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from kvstore.version import VERSION

RELEASE = VERSION.removesuffix(".dev0")
FOLDER = Path(__file__).with_name("records")
PRODUCT = ("kvstore/**/*", "raft/**/*", "setup.py", "tools/compiler.py", "requirements.lock")

PASSED = "passed"
FAILED = "failed"


def code_hash(root: Path) -> str:
    """Hash the product's files. Taking `.dev0` off the version leaves the hash as it is."""
    digest = hashlib.sha256()
    for path in sorted(path for pattern in PRODUCT for path in root.glob(pattern)):
        name = path.relative_to(root).as_posix()
        if path.is_file() and path.suffix not in (".md", ".so") and "__pycache__" not in name and "/." not in name:
            data = path.read_bytes()
            if name == "kvstore/version.py":
                data = data.replace(b".dev0", b"")
            digest.update(f"{name} {len(data)}\n".encode() + data)
    return digest.hexdigest()[:12]


@dataclass
class Record:
    job: str
    release: str
    code: str
    machine: str
    began: str  # in UTC
    seed: int | None  # None if the job has only fixed seeds
    result: str = FAILED
    seconds: float = 0
    detail: str = ""
    figures: list[dict[str, Any]] = field(default_factory=list)
    has_failed_before: bool = False  # on the same code

    @property
    def failures(self) -> list[str]:
        return [name for figure in self.figures for name in figure.get("failures", [])]

    @property
    def file_name(self) -> str:
        return f"{self.job.partition('-')[0]}.jsonl"

    @property
    def line(self) -> str:
        return json.dumps(vars(self), separators=(",", ":")) + "\n"


Records = dict[str, Record]  # by the name of the job


def read(folder: Path, pattern: str = "*.jsonl") -> Records:
    records = {}
    for path in folder.glob(pattern):
        for number, line in enumerate(path.read_text().splitlines(), 1):
            try:
                record = Record(**json.loads(line))
            except (ValueError, TypeError) as error:
                sys.exit(f"{path}, line {number}: this is not a record: {error}")
            records[record.job] = record
    return records


def save(folder: Path, record: Record) -> None:
    family = read(folder, record.file_name) | {record.job: record}
    folder.mkdir(exist_ok=True)
    new = folder / "new"
    new.write_text("".join(family[job].line for job in sorted(family)))
    new.replace(folder / record.file_name)


def is_committed(folder: Path, record: Record) -> bool:
    command = ["git", "show", f"HEAD:./{record.file_name}"]
    lines = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False).stdout.splitlines()
    return record in [Record(**json.loads(line)) for line in lines]


def elapsed_seconds(records: Iterable[Record]) -> float:
    """Return the time during which any of these jobs was running."""
    total = 0.0
    counted_until = 0.0
    for record in sorted(records, key=lambda record: record.began):
        began = datetime.fromisoformat(record.began).replace(tzinfo=UTC).timestamp()
        ended = max(began + record.seconds, counted_until)
        total += ended - max(began, counted_until)
        counted_until = ended
    return total
