"""The journal that lets an interrupted import resume.

The journal records each imported item as one JSON line, and is deleted when the import completes. An incomplete line is
ignored. A resumed import skips an item only if the cluster is the same, the item is unchanged, and its key still has
the recorded revision or a newer one. So a new cluster at the same addresses receives all items, and a deleted key is
put again.
"""

import fcntl
import hashlib
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final, Self

from kvstore.kvctl.failures import Failure

FORMAT: Final = 1


@dataclass(frozen=True, slots=True)
class JournalEntry:
    size: int
    fingerprint: int  # the item's modification time or hash; its JSON field is "mtime_ns"
    revision: int


def default_path(source: Path, prefix: bytes) -> Path:
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    digest = hashlib.sha256(os.fsencode(source.resolve()) + b"\0" + prefix).hexdigest()[:16]
    return Path(state, "kvctl", f"import-{digest}.jsonl")


class Journal:
    def __init__(self, path: Path) -> None:
        self.path = path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch(0o600)  # it names keys
        self._file: IO[bytes] = open(path, "a+b")  # noqa: SIM115 - closed by __exit__
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            raise Failure(
                f"{path}: another import of the same files is running; wait for it, or use another --journal"
            ) from None

    def load(self, cluster_id: int, resume: bool) -> dict[str, JournalEntry]:
        """Return the entries by item name.

        The journal is cleared if `resume` is false, or if it has another cluster ID or format.
        """
        self._file.seek(0)
        records = (record for record in map(_parse_line, self._file.readlines()) if record is not None)
        header = next(records, {})
        is_same_import = header.get("format") == FORMAT and header.get("cluster_id") == cluster_id
        if not resume or not is_same_import:
            self._file.truncate(0)
            self._write({"format": FORMAT, "cluster_id": cluster_id})
            return {}

        entries = {}
        for record in records:
            if "revision" in record:
                entries[record["name"]] = JournalEntry(record["size"], record["mtime_ns"], record["revision"])
        # The last line may be incomplete, so start a new line for the next entry.
        self._file.write(b"\n")
        return entries

    def add(self, name: str, entry: JournalEntry) -> None:
        self._write({"name": name, "size": entry.size, "mtime_ns": entry.fingerprint, "revision": entry.revision})

    def _write(self, record: dict[str, str | int]) -> None:
        self._file.write(json.dumps(record).encode() + b"\n")
        self._file.flush()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:  # the import is complete, so there is nothing to resume
            self.path.unlink(missing_ok=True)
        self._file.close()


def _parse_line(line: bytes) -> dict[str, Any] | None:
    try:
        record = json.loads(line)
    except ValueError:
        return None
    return record if isinstance(record, dict) else None
