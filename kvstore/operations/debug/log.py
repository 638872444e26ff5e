"""Reads a Raft log, and decodes the requests in its entries."""

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from google.protobuf.message import DecodeError

from kvstore.operations.debug.directory import log_directory
from kvstore.operations.debug.messages import plain
from kvstore.pb.command_pb2 import MemberChange
from kvstore.store.state.command import CommandError, decode_batch
from raft.core import membership
from raft.errors import MalformedMessage
from raft.storage.dump import LogImage, Record, read_log
from raft.storage.record import VOTE, RecordType
from raft.types import Configuration, Entry, EntryKind


def open_log(path: Path) -> LogImage:
    """Read the log at `path`. Raises NotThere or OSError."""
    return read_log(log_directory(path))


def summary(image: LogImage) -> dict[str, Any]:
    """Return the Raft state that a member would load from this log at startup.

    A position in the log is written as INDEX@TERM.
    """
    state = image.hard_state
    return {
        "path": str(image.path),
        "segments": len(image.segments),
        "term": state.term,
        "vote": f"{state.vote:x}",
        "commit": state.commit,
        "compacted": f"{image.compacted_index}@{image.compacted_term}",
        "first": image.first_index,
        "last": f"{image.last_index}@{image.last_term}",
        "configuration": _configuration(image.configuration),
        "problems": image.problems,
    }


def entries(image: LogImage, low: int, high: int, show_values: bool) -> Iterator[dict[str, Any]]:
    """Yield the entries with an index from `low` to `high`, without those that were overwritten or compacted."""
    for entry in image.entries(low, high):
        metadata = {
            "index": entry.index,
            "term": entry.term,
            "kind": entry.kind.name.lower(),
            "bytes": len(entry.data),
            "committed": entry.index <= image.hard_state.commit,
        }
        yield metadata | contents(entry, show_values)


def records(image: LogImage, low: int, high: int) -> Iterator[dict[str, Any]]:
    """Yield the log's on-disk records with an index from `low` to `high`, in the order in which they were written."""
    for record in image.records():
        if low <= record.index <= high:
            yield _record(record)


def contents(entry: Entry, show_values: bool) -> dict[str, Any]:
    """Return the decoded data of an entry, or the reason why the data cannot be decoded."""
    if not entry.data:
        return {}
    try:
        if entry.kind is EntryKind.COMMAND:
            return _batch(entry.data, show_values)
        if entry.kind is EntryKind.CONFIGURATION:
            configuration, context = membership.decode_configuration(entry.data)
            return {
                "configuration": _configuration(configuration),
                "change": _member_change(context) if context else {},
            }
    except (CommandError, MalformedMessage, DecodeError) as error:
        return {"undecoded": str(error)}
    return {}


def _member_change(context: bytes) -> dict[str, Any]:
    """Decode the membership change that a configuration entry carries. An unknown operation is shown as a number."""
    change = MemberChange.FromString(context)
    op = MemberChange.Op.Name(change.op) if change.op in MemberChange.Op.values() else change.op
    return {"op": op, **plain(change, show_values=True)}


def _batch(data: bytes, show_values: bool) -> dict[str, Any]:
    batch = decode_batch(data)
    requests = []
    for request in batch.requests:
        op = str(request.WhichOneof("op"))
        fields = plain(request, show_values)
        arguments = fields.pop(op, {})
        requests.append({"op": op, **arguments, "by": fields})  # the remaining fields describe the request's origin
    time = datetime.fromtimestamp(batch.time / 1e9, UTC)
    return {"time": time.isoformat(timespec="microseconds").replace("+00:00", "Z"), "requests": requests}


def _configuration(configuration: Configuration) -> dict[str, list[str]]:
    groups = {
        "voters": configuration.voters,
        "learners": configuration.learners,
        "outgoing": configuration.voters_outgoing,
    }
    return {name: [f"{member_id:x}" for member_id in group] for name, group in groups.items() if group}


def _record(record: Record) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "segment": record.path.name,
        "offset": record.offset,
        "type": record.type.name.lower(),
        "index": record.index,
        "term": record.term,
        "bytes": len(record.body),
    }
    if record.type is RecordType.ENTRY:
        fields["kind"] = record.kind.name.lower()
    elif record.type is RecordType.STATE:
        (voted_for,) = VOTE.unpack(record.body)
        fields["vote"] = f"{voted_for:x}"
    return fields
