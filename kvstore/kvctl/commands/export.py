"""`kvctl export`: write keys to a directory, a file or standard output."""

import json
import os
import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated

import typer

from kvstore.cli.progress import Progress
from kvstore.client.types import KeyValue
from kvstore.common.paths import is_dir
from kvstore.kvctl.context import Context
from kvstore.kvctl.copying import Warnings, pages, read_deadlines
from kvstore.kvctl.documents import Values, write_json_document, write_yaml_document
from kvstore.kvctl.failures import ExitCode, Failure, LeftOut, usage
from kvstore.kvctl.formats import base64_text, quote
from kvstore.kvctl.importing.detection import format_by_name
from kvstore.kvctl.importing.records import Format, Leased
from kvstore.kvctl.importing.text import CHARACTERS_MAX
from kvstore.kvctl.printers import kv_json
from kvstore.kvctl.standard_output import is_stdout, open_output, printing_beside
from kvstore.operations.backup.complete.disk import create_private

if TYPE_CHECKING:
    from kvstore.client import Client


Keys = AsyncIterator[tuple[KeyValue, float | None]]  # each key with its expiry time, or None if it has no TTL


async def export(
    context: Context,
    destination: Annotated[Path, typer.Argument(metavar="DEST", help="A directory, *.jsonl, *.json, *.yaml or -.")],
    prefix: Annotated[str, typer.Option("--prefix", help="Export the keys with this prefix.")],
    rev: Annotated[int, typer.Option(help="Export the keys as of this revision; 0 means the latest.")] = 0,
    leased: Annotated[Leased, typer.Option(help="Skip keys that have a lease, or export them.")] = Leased.SKIP,
) -> None:
    """Export the keys under a prefix to a directory (one file per key), or as JSON Lines, JSON or YAML.

    All values are read at the same revision. A key without the prefix is a path in the directory, or in the nested JSON
    or YAML. Keys that the format cannot hold are skipped. They are listed on stderr, and the exit code is 5. JSON Lines
    holds every key, and only it has room for TTLs; - writes it to stdout. Only you can read new files and directories.

    A key that has expired or been deleted since the exported revision has no TTL in the file, and kvctl warns of it.

    Examples:

    kvctl export --prefix site/ ./site

    kvctl export --prefix '' backup.jsonl
    """
    file_format = _format_of(destination)
    raw_prefix = os.fsencode(prefix)
    left_out = LeftOut()
    warn = Warnings()
    counted = await context.client.get(raw_prefix, prefix=True, revision=rev, count_only=True)
    revision = rev or counted.header.revision
    key_with_ttl = await context.client.find_ttl(raw_prefix)  # None if no key under the prefix has a TTL
    is_jsonl = file_format is Format.JSONL
    _warn_of_lost_ttls(warn, key_with_ttl, is_jsonl, rev)

    # With --rev, a key may have expired since, so `find_ttl` misses it. Reading the TTLs finds and reports such keys.
    may_have_ttls = bool(key_with_ttl or rev)
    kvs = _read_keys(context.client, raw_prefix, revision, with_ttls=is_jsonl and may_have_ttls, warn=warn)
    if leased is Leased.SKIP:
        kvs = _without_leased(kvs, warn)
    with Progress("export", counted.count) as progress:
        if is_jsonl:
            count = await _write_jsonl(destination, kvs, len(raw_prefix), progress)
        elif file_format:
            count = await _write_document(destination, file_format, kvs, raw_prefix, left_out, progress)
        else:
            count = await _write_folder(destination, kvs, raw_prefix, left_out, progress)
    _report(context, destination, count, revision, left_out)


def _format_of(destination: Path) -> Format | None:
    """Return the format that the name stands for, or None for a directory."""
    if is_stdout(destination):
        return Format.JSONL
    named = format_by_name(destination) if "." in destination.name else None
    if named is None or is_dir(destination):
        return None
    if named not in (Format.JSONL, Format.JSON, Format.YAML):
        raise usage(f"export: cannot write {named}; name a .jsonl, .json or .yaml file, or a directory")
    return named


def _warn_of_lost_ttls(warn: Warnings, key_with_ttl: bytes | None, is_jsonl: bool, rev: int) -> None:
    if key_with_ttl and not is_jsonl:
        warn("TTLs are not exported in this format; a .jsonl file can hold them", quote(key_with_ttl))
    elif rev:  # the values are read at that revision, but the TTLs are always the current ones
        current_ttls_note = "; keys have the TTLs that they have now" if key_with_ttl else ""
        warn(f"any TTLs that keys had at revision {rev} are not exported{current_ttls_note}")


def _report(context: Context, destination: Path, count: int, revision: int, left_out: LeftOut) -> None:
    """Print the summary. Raises Failure if keys were skipped."""
    document = {"exported": count, "revision": revision, "left_out": left_out.reasons}
    with printing_beside(destination):
        context.show(document, f"exported {count} keys of revision {revision} to {destination}")
    if left_out.reasons:
        raise Failure(
            f"{len(left_out.reasons)} keys were skipped, see above; a .jsonl file can hold them", ExitCode.PARTIAL
        )


async def _read_keys(client: Client, prefix: bytes, revision: int, with_ttls: bool, warn: Warnings) -> Keys:
    async for page in pages(client, prefix, revision):
        deadlines = await read_deadlines(client, [kv.key for kv in page]) if with_ttls else {}
        for kv in page:
            is_gone = with_ttls and kv.key not in deadlines  # an existing key without a TTL maps to None
            if is_gone:
                warn(
                    f"keys that expired or were deleted since revision {revision} have no TTL in the file",
                    quote(kv.key),
                )
            yield kv, deadlines.get(kv.key)


async def _without_leased(kvs: Keys, warn: Warnings) -> Keys:
    """A copy of a leased key has no lease, so importing it would make a held lock permanent."""
    async for kv, deadline in kvs:
        if kv.lease:
            warn("keys with a lease are left out; --leased keep exports them", quote(kv.key))
        else:
            yield kv, deadline


async def _write_jsonl(file: Path, kvs: Keys, prefix_length: int, progress: Progress) -> int:
    """Write the keys, and return how many were written.

    The keys are written without their prefix, so that an import can put them under another prefix.
    """
    count = 0
    with open_output(file, replacing) as out:
        async for kv, deadline in kvs:
            record = kv_json(kv) or {}
            record["key"] = base64_text(kv.key[prefix_length:])
            if deadline:
                record["expires_at"] = datetime.fromtimestamp(deadline, UTC).isoformat(timespec="milliseconds")
            out.write(json.dumps(record).encode() + b"\n")
            count += 1
            progress.advance()
    return count


async def _write_document(
    file: Path, file_format: Format, kvs: Keys, prefix: bytes, left_out: LeftOut, progress: Progress
) -> int:
    """Write a nested document, and return the number of its keys. Skipped keys are added to `left_out`."""
    values: Values = {}
    size = 0
    async for kv, _ in kvs:
        size += len(kv.key) + len(kv.value)
        if size > CHARACTERS_MAX:
            raise Failure(f"a document is limited to {CHARACTERS_MAX >> 20} MiB; a .jsonl file may have any size")
        name = _text_or_bytes(kv.key[len(prefix) :])
        value = _text_or_bytes(kv.value)
        if isinstance(name, bytes):
            left_out.add(quote(kv.key), "the key is not UTF-8")
        elif isinstance(value, bytes) and file_format is Format.JSON:
            left_out.add(quote(kv.key), "the value is not UTF-8")
        else:
            values[name] = value
        progress.advance()

    write_document = write_json_document if file_format is Format.JSON else write_yaml_document
    with open_output(file, replacing) as out:
        write_document(values, out)
    return len(values)


def _text_or_bytes(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


async def _write_folder(root: Path, kvs: Keys, prefix: bytes, left_out: LeftOut, progress: Progress) -> int:
    """Write a file for each key, and return the number of files. Skipped keys are added to `left_out`."""
    real_root = _make_root(root)
    count = 0
    warn = Warnings()
    async for kv, _ in kvs:
        if kv.lease:
            warn("leases are not exported to a directory, so imported copies will not expire", quote(kv.key))
        name = kv.key[len(prefix) :]
        if reason := _try_write(real_root, name, kv.value):
            left_out.add(quote(kv.key), reason)
        else:
            count += 1
        progress.advance()
    return count


def _try_write(root: str, name: bytes, value: bytes) -> str:
    """Write a key's file. Return why that failed, or "" if it succeeded."""
    if reason := refusal(name):
        return reason
    try:
        _write_file(root, name, value)
    except OSError as error:
        return error.strerror or str(error)
    return ""


def refusal(name: bytes) -> str:
    """Return why `name` cannot be a path inside the directory, or "" if it can."""
    if not name:
        return "the key is the prefix itself"
    if name.startswith(b"/"):
        return "an absolute path"
    if b"\0" in name:
        return "a NUL in the name"
    parts = name.split(b"/")
    if b".." in parts:
        return "the path leaves the folder"
    if b"" in parts or b"." in parts:
        return "an empty name in the path"
    return ""


def _write_file(root: str, name: bytes, value: bytes) -> None:
    path = os.path.join(root, os.fsdecode(name))
    parent = os.path.dirname(path)
    # `refusal` checks only the name. An existing symbolic link could still lead out of the folder.
    if os.path.commonpath((root, os.path.realpath(parent))) != root:
        raise OSError("a symbolic link leads out of the folder")
    _make_private_folder(Path(parent))
    with replacing(path) as out:
        out.write(value)


def _make_root(root: Path) -> str:
    _make_private_folder(root)
    return os.path.realpath(root)


def _make_private_folder(path: Path) -> None:
    for folder in (*reversed(path.parents), path):  # with `parents=True`, only the last one would get the mode
        if not is_dir(folder):
            folder.mkdir(mode=0o700, exist_ok=True)


@contextmanager
def replacing(path: str | Path) -> Iterator[IO[bytes]]:
    """Yield a new private file that atomically replaces `path` after the `with` block.

    On an exception, the new file is deleted.
    """
    temporary = os.path.join(os.path.dirname(path), f".kvctl-{secrets.token_hex(8)}.tmp")
    try:
        with create_private(Path(temporary)) as out:
            yield out
            out.flush()
            os.fsync(out.fileno())
        os.replace(temporary, path)
    except BaseException:
        Path(temporary).unlink(missing_ok=True)
        raise
