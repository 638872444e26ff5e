"""`kvctl debug`: inspect a member's files and Raft traces offline.

kvstore.operations.debug returns dicts, which `-w json` prints as they are. This module formats them as lines. A
position in the log is written INDEX@TERM.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Annotated, Any

import typer

from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import Failure

INDEX_MAX = 2**63 - 1

ShowValues = Annotated[bool, typer.Option("--show-values", help="Print stored values, not only their size.")]


async def debug_log(
    context: Context,
    path: Annotated[Path, typer.Argument(metavar="DIR", help="A member's data directory, or its log/ subdirectory.")],
    first: Annotated[int, typer.Option("--from", metavar="INDEX", help="The first entry to print.")] = 0,
    last: Annotated[
        int, typer.Option("--to", metavar="INDEX", show_default="the end", help="The last entry to print.")
    ] = INDEX_MAX,
    records: Annotated[
        bool,
        typer.Option("--records", help="Print every record in the files, including votes and overwritten entries."),
    ] = False,
    show_values: ShowValues = False,
) -> None:
    """Print a member's Raft log from its files: term, vote, indexes, and every entry with its requests.

    The command is read-only. Corruption is reported on stderr, with exit code 1. If the member is running, its latest
    entries may be missing.

    With -w json, it prints a summary and then one object per line, as `debug state` does.

    Examples:

    kvctl debug log data/a

    kvctl debug log data/a --from 100 --to 120 -w json

    kvctl debug log data/a --records
    """
    from kvstore.operations.debug import log
    from kvstore.operations.debug.directory import NotThere, is_in_use

    try:
        image = log.open_log(path)
    except NotThere as error:
        raise Failure(str(error)) from None
    if is_in_use(image.path):
        print("a member is running on this directory: its newest records may be missing", file=sys.stderr)
    summary = log.summary(image)
    context.show(summary, *_log_summary_lines(summary))
    if records:
        for record in log.records(image, first, last):
            context.show(record, _record_line(record))
    else:
        for entry in log.entries(image, first, last, show_values):
            context.show(entry, *_entry_lines(entry))
    if image.problems:
        raise Failure("; ".join(image.problems))


def _log_summary_lines(summary: dict[str, Any]) -> Iterator[str]:
    for name, value in summary.items():
        if name == "configuration":
            yield f"# {name:<14} {_flat_pairs(value)}"
        elif name != "problems":
            yield f"# {name:<14} {value}"


def _record_line(record: dict[str, Any]) -> str:
    note = f"vote {record['vote']}" if "vote" in record else record.get("kind", "")
    position = f"{record['index']}@{record['term']}"
    return f"{record['segment']}:{record['offset']:<9} {record['type']:<8} {position:<12} {record['bytes']:>7} B {note}"


def _entry_lines(entry: dict[str, Any]) -> Iterator[str]:
    note = "" if entry["committed"] else "  (not known to be committed)"
    position = f"{entry['index']}@{entry['term']}"
    yield f"{position:<12} {entry['kind']:<13} {entry['bytes']:>7} B  {entry.get('time', '')}{note}".rstrip()
    for request in entry.get("requests", ()):
        origin = " ".join(f"{name}={value}" for name, value in request["by"].items())
        fields = _nested_pairs({name: value for name, value in request.items() if name not in ("op", "by")})
        yield f"    {request['op']:<14} {fields}   [{origin}]"
    if "configuration" in entry:
        yield f"    {_flat_pairs(entry['configuration'])}   [{_nested_pairs(entry['change'])}]"
    if "undecoded" in entry:
        yield f"    cannot be decoded: {entry['undecoded']}"


def _nested_pairs(fields: dict[str, Any]) -> str:
    """Format fields that may be nested, as in `key=a puts=[{key=b}, {key=c}]`."""
    return " ".join(f"{name}={_value_text(value)}" for name, value in fields.items())


def _value_text(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + _nested_pairs(value) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_value_text, value)) + "]"
    if isinstance(value, str) and " " in value:
        return f'"{value}"'
    return str(value)


async def debug_state(
    context: Context,
    path: Annotated[
        Path, typer.Argument(metavar="DIR", help="A member's data directory, or the state directory in it.")
    ],
    keys: Annotated[bool, typer.Option("--keys", help="Also print the keys.")] = False,
    prefix: Annotated[str, typer.Option("--prefix", help="With --keys: print only the keys with this prefix.")] = "",
    show_values: ShowValues = False,
) -> None:
    """Print a member's state from its files: applied index, revisions, members, leases and row counts.

    The command is read-only, and the member must be stopped. Changes since its last flush are only in the Raft log: see
    `kvctl debug log`.

    Examples:

    kvctl debug state data/a

    kvctl debug state data/a --keys --prefix config/ --show-values -w json
    """
    from kvstore.operations.debug import state
    from kvstore.operations.debug.directory import NotThere

    try:
        with closing(state.open_state(path)) as store:
            summary = state.summary(store)
            context.show(summary, *_state_summary_lines(summary))
            if keys:
                for key in state.keys(store, os.fsencode(prefix), show_values):
                    metadata = {name: value for name, value in key.items() if name != "key"}
                    context.show(key, f"{key['key']}   {_flat_pairs(metadata)}")
    except (NotThere, state.StoreError) as error:
        raise Failure(str(error)) from None


def _state_summary_lines(summary: dict[str, Any]) -> Iterator[str]:
    for name in ("path", "applied", "revision", "compact_revision", "cluster"):
        yield f"# {name:<24} {summary[name]}"
    for member in summary["members"]:
        yield f"# {'member':<24} {_flat_pairs(member)}"
    for removed in summary["removed"]:
        yield f"# {'removed member':<24} {removed}"
    for lease in summary["leases"]:
        yield f"# {'lease':<24} {_flat_pairs(lease)}"
    for kind, count in summary["rows"].items():
        yield f"# {kind:<24} {count:,} rows"


def _flat_pairs(fields: dict[str, Any]) -> str:
    """Format fields that are scalars or lists of text, as in `voters=1,2 learners=3`."""
    pairs = []
    for name, value in fields.items():
        text = ",".join(value) if isinstance(value, list) else value
        pairs.append(f"{name}={text}")
    return " ".join(pairs)


async def debug_trace(
    context: Context,
    files: Annotated[
        list[Path],
        typer.Argument(metavar="FILE...", help="Traces, written by `kvstore serve --raft-trace` or `make trace`."),
    ],
    node: Annotated[
        list[str] | None, typer.Option(help="Print only events of the node with this ID or ID prefix. Repeatable.")
    ] = None,
    from_ms: Annotated[
        float, typer.Option("--from", metavar="MS", help="Print only events at or after this time.")
    ] = 0.0,
    to_ms: Annotated[
        float | None, typer.Option("--to", metavar="MS", help="Print only events up to this time.")
    ] = None,
    event: Annotated[
        list[str] | None, typer.Option(metavar="TEXT", help="Print only events that contain this text. Repeatable.")
    ] = None,
) -> None:
    """Print the Raft events of one or more traces in chronological order.

    Times are in milliseconds. Members on one machine share a clock, so their traces can be merged.

    Examples:

    kvctl debug trace data/*/raft.jsonl --event leader

    make -s trace SEED=7 > seven.txt; kvctl debug trace seven.txt --node n2 --from 1000 --to 2500
    """
    from kvstore.operations.debug import trace

    events, skipped_count = trace.read_trace(files)
    if skipped_count:
        print(f"{skipped_count} lines are not events, and were skipped", file=sys.stderr)
    if not events:
        raise Failure("the files contain no events; `kvstore serve --raft-trace FILE` writes traces")
    for match in trace.chosen(events, node or [], from_ms, to_ms, event or []):
        document = {"ms": round(match.ms, 3), "node": match.node, "text": match.text}
        context.show(document, f"{match.ms:11.3f} {match.node:>5} {match.text}")
