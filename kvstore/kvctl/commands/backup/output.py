"""Describes a backup file as a table's row, as one line or as JSON."""

from typing import Any, Final, NamedTuple

from kvstore.kvctl.changes import iso_time
from kvstore.kvctl.context import Context
from kvstore.kvctl.formats import escaped, joined, size
from kvstore.operations.backup.complete.archive import Listed

TITLES: Final = ("FILE", "TIME", "REVISION", "SIZE", "CLUSTER", "MEMBER", "NOTE")
_INTERNAL_FIELDS: Final = ("files", "lineage", "keys", "job", "attempt")  # header fields that -w json omits


class _Cells(NamedTuple):
    """The cells under TITLES."""

    file: str
    time: str = "unknown"
    revision: str = "unknown"
    size: str = ""
    cluster: str = ""
    member: str = ""
    note: str = ""


def print_result(context: Context, action: str, backup: Listed) -> None:
    """Print a line that begins like "Verified backup.db: revision 7", where "Verified" is the `action`."""
    cells = _Cells(*backup_row(backup))
    summary = f"{action} {cells.file}: revision {cells.revision}"
    line = joined(", ", summary, f"taken {cells.time}", cells.size, cells.note)
    context.show(backup_json(backup), line)


def backup_row(backup: Listed) -> list[str]:
    return [escaped(cell) for cell in _cells(backup)]


def _cells(backup: Listed) -> _Cells:
    header = backup.header
    if header is None:  # the file is unreadable, or is a snapshot
        return _Cells(backup.name, size=size(backup.size), note=backup.problem or "snapshot in etcd's format")

    notes = []
    if backup.is_encrypted:
        notes.append("encrypted")
    if not header.is_current:
        notes.append("taken without a majority")

    whole_seconds, _, _fraction = iso_time(header.time_ns).partition(".")
    return _Cells(
        file=backup.name,
        time=f"{whole_seconds}Z",
        revision=str(header.revision),
        size=size(backup.size),
        cluster=f"{header.cluster_id:x}",
        member=header.member,
        note=", ".join(notes),
    )


def backup_json(backup: Listed) -> dict[str, Any]:
    fields: dict[str, Any] = {"file": backup.name, "size": backup.size}
    if backup.header is None:
        if backup.problem:
            return fields | {"error": backup.problem}
        return fields | {"format": "etcd"}
    fields |= {"format": "kvstore", "encrypted": backup.is_encrypted, "store_size": backup.header.store_bytes}
    return fields | {name: value for name, value in backup.header.to_json().items() if name not in _INTERNAL_FIELDS}
