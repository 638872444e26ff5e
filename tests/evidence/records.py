"""The attempts of one release's jobs, in a file for each family of jobs. Lines are only ever added."""

import hashlib
import json
import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kvstore.version import VERSION

RELEASE = VERSION.removesuffix(".dev0")
FOLDER = Path(__file__).with_name("records")
PRODUCT = ("kvstore/**/*", "raft/**/*", "setup.py", "requirements.lock")

PASSED = "passed"
FAILED = "failed"
NOT_RUN = "not run"
INTERRUPTED = "interrupted"
# Besides the result of an attempt, a job can have these states.
ACCEPTED = "accepted"
MISSING = "missing"
OTHER_CODE = "of other code"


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
class Attempt:
    job: str
    began: str  # in UTC
    code: str
    seed: int | None  # None if the job has only fixed seeds
    machine: str
    result: str = INTERRUPTED  # an attempt is saved before it begins, so that it survives a crash
    seconds: float | None = None
    detail: str = ""
    figures: list[dict[str, Any]] = field(default_factory=list)

    @property
    def id(self) -> str:
        return f"{self.job}@{self.began}"

    @property
    def has_verdict(self) -> bool:
        return self.result in (PASSED, FAILED)

    @property
    def failures(self) -> list[str]:
        return [name for figure in self.figures for name in figure.get("failures", [])]

    @property
    def family(self) -> str:
        return self.job.partition("-")[0]


class Records:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._attempts: dict[str, Attempt] = {}
        for path in folder.glob("*.jsonl"):
            self._read(path)
        path = folder / "failures.toml"
        try:
            reasons = tomllib.loads(path.read_text()) if path.exists() else {}
        except tomllib.TOMLDecodeError as error:
            sys.exit(f"{path}: {error}")
        self._accepted: dict[str, str] = reasons.get("accepted", {})
        self.reasons: dict[str, str] = reasons.get("resolved", {}) | self._accepted

    def _read(self, path: Path) -> None:
        for number, line in enumerate(path.read_text().splitlines(), 1):
            try:
                attempt = Attempt(**json.loads(line))
            except (ValueError, TypeError) as error:
                sys.exit(f"{path}, line {number}: this is not a record: {error}")
            earlier = self._attempts.get(attempt.id)
            if earlier is None or earlier.seconds is None:  # the line of its end replaces that of its start
                self._attempts[attempt.id] = attempt

    def save(self, attempt: Attempt) -> None:
        self._attempts[attempt.id] = attempt
        self.folder.mkdir(parents=True, exist_ok=True)
        with (self.folder / f"{attempt.family}.jsonl").open("a") as file:
            file.write(json.dumps(vars(attempt), separators=(",", ":")) + "\n")

    def all(self) -> list[Attempt]:
        return sorted(self._attempts.values(), key=lambda attempt: attempt.began)

    def of(self, job: str) -> list[Attempt]:
        return [attempt for attempt in self.all() if attempt.job == job]

    def is_open(self, attempt: Attempt) -> bool:
        """Whether the attempt has failed, and nobody has said why. Neither a pass nor new code changes that."""
        return attempt.result == FAILED and not self.reasons.get(attempt.id)

    def state(self, job: str, code: str) -> str:
        """Return the result of the job's last attempt on this code, unless an earlier failure is not explained."""
        attempts = self.of(job)
        current = [attempt for attempt in attempts if attempt.code == code]
        if not current:
            return OTHER_CODE if any(attempt.has_verdict for attempt in attempts) else MISSING
        if any(map(self.is_open, current)):
            return FAILED
        last = current[-1]
        if last.result != FAILED:
            return last.result
        return ACCEPTED if last.id in self._accepted and last.detail != INTERRUPTED else MISSING
