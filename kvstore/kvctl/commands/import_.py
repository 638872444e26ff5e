"""`kvctl import`: load a directory, a dump of another store or a configuration file. See kvstore/kvctl/importing."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Final

import typer

from kvstore.cli.progress import Progress
from kvstore.client import errors
from kvstore.kvctl.failures import ExitCode, Failure, LeftOut, explain
from kvstore.kvctl.formats import base64_text, quote, size, write, write_json
from kvstore.kvctl.importing.items import Item
from kvstore.kvctl.importing.journal import Journal, default_path
from kvstore.kvctl.importing.loader import Import
from kvstore.kvctl.importing.records import Format, Leased, Reading
from kvstore.kvctl.importing.sources import Source
from kvstore.kvctl.invocation import ungrouped
from kvstore.kvctl.session import Session
from kvstore.settings.values import seconds

REQUEST_BYTES_MAX: Final = 1536 * 1024  # the server's default --max-request-bytes
PREVIEW_BYTES: Final = 200  # how much of each value a dry run prints


async def import_(
    session: Session,
    source: Annotated[Path, typer.Argument(metavar="SRC", help="A directory, a file, or - for stdin.")],
    prefix: Annotated[str, typer.Option("--prefix", help="Prefix to prepend to each key, such as site/.")],
    concurrency: Annotated[int, typer.Option(min=1, max=1024, help="Number of concurrent puts.")] = 32,
    retry_for: Annotated[str, typer.Option(help="How long to retry a put while the cluster is unavailable.")] = "5m",
    max_request_bytes: Annotated[
        int, typer.Option(help="A value whose request would exceed this size is invalid.")
    ] = REQUEST_BYTES_MAX,
    resume: Annotated[
        bool, typer.Option("--resume/--no-resume", help="Skip keys that an interrupted import already put.")
    ] = True,
    journal: Annotated[
        Path | None,
        typer.Option(help="File that records the import's progress.", show_default="under ~/.local/state/kvctl"),
    ] = None,
    acked: Annotated[
        Path | None, typer.Option(help="File in which to log each acknowledged put and its revision.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print the keys and values, and write nothing.")] = False,
    format_: Annotated[
        Format | None, typer.Option("--format", help="The file's format.", show_default="detected")
    ] = None,
    encoding: Annotated[str, typer.Option(help="The file's encoding, such as cp1250.", show_default="detected")] = "",
    skip_invalid: Annotated[
        bool | None,
        typer.Option(
            help="Import the valid records even if others are invalid.", show_default="for directories and JSON Lines"
        ),
    ] = None,
    separator: Annotated[str, typer.Option(help="What joins the levels of a nested document in a key.")] = "/",
    document: Annotated[
        int | None, typer.Option(min=1, help="YAML or JSON with several documents: the one to import, from 1.")
    ] = None,
    key_column: Annotated[
        str, typer.Option(help="CSV: the keys' column, by name or, without a header, by number.")
    ] = "",
    value_column: Annotated[str, typer.Option(help="CSV: the values' column, by name or number.")] = "",
    base64: Annotated[
        bool | None, typer.Option(help='Whether the JSON fields "key" and "value" are base64.', show_default=False)
    ] = None,
    leased: Annotated[Leased, typer.Option(help="Skip keys that had a lease, or keep them forever.")] = Leased.SKIP,
    allow_empty: Annotated[
        bool, typer.Option("--allow-empty", help="Accept a file without records, or an etcd dump without values.")
    ] = False,
) -> None:
    """Import a directory, a dump of kvstore, etcd or Consul, or a JSON, YAML, TOML, .env, .properties or CSV file.

    A file is checked completely first. If a record is invalid, its line and the cause are printed, and nothing is
    written. In a directory or a JSON Lines file, invalid items are skipped instead, and the exit code is 5.

    Keys from `kvctl export` keep their time of expiry. Messages and offsets are skipped, unless --prefix names them.

    After an interruption, run the same command again to resume.

    The file of --acked has one JSON line for each acknowledged put, with `name`, `key` (base64) and `revision`.

    Examples:

    kvctl import ./site --prefix site/

    kvctl import backup.jsonl --prefix ''

    kvctl import config.yaml --prefix config/ --dry-run
    """
    retry_seconds = seconds(retry_for, "--retry-for")
    if str(source) != "-" and not source.exists():
        raise Failure(f"{source}: no such file or directory; check the path")

    raw_prefix = os.fsencode(prefix)
    left_out = LeftOut()  # collects the files and lines that are skipped
    read_options = Reading(
        format=format_,
        encoding=encoding,
        separator=separator,
        key_column=key_column,
        value_column=value_column,
        base64=base64,
        leased=leased,
        allow_empty=allow_empty,
        document=document,
    )
    reader = Source(
        path=source,
        prefix=raw_prefix,
        options=read_options,
        request_bytes_max=max_request_bytes,
        skip_invalid=skip_invalid,
        left_out=left_out,
    )

    with reader.checked() as (items, total):
        if dry_run:
            _preview(session, items, reader.format_name)
        else:
            journal_path = journal or default_path(source, raw_prefix)
            with _open_import(session, journal_path, acked, left_out=left_out, retry_seconds=retry_seconds) as importer:
                await _run_import(importer, items, total, prefix=raw_prefix, resume=resume, concurrency=concurrency)
            _show_result(session, importer)

    if left_out.reasons:
        raise Failure(f"{len(left_out.reasons)} files or lines were skipped, see above", ExitCode.PARTIAL)


@contextmanager
def _open_import(
    session: Session, journal_path: Path, acked_path: Path | None, *, left_out: LeftOut, retry_seconds: float
) -> Iterator[Import]:
    """Yield an import with its two files open. If the block fails, the journal remains, so that a rerun can resume."""
    if acked_path is None:
        acked_path = Path(os.devnull)  # without --acked, the log of acknowledged puts is discarded
    elif not acked_path.exists():
        acked_path.touch(0o600)  # it names keys
    with Journal(journal_path) as journal, acked_path.open("wb") as acked_file:
        yield Import(session.client, journal, acked_file=acked_file, left_out=left_out, retry_seconds=retry_seconds)


async def _run_import(
    importer: Import, items: Iterator[Item], total: int, *, prefix: bytes, resume: bool, concurrency: int
) -> None:
    """Put all items. If a request fails, raise a Failure that says how far the import got."""
    try:
        await importer.prepare(prefix, resume)
        # The concurrent puts fail with an ExceptionGroup. `ungrouped` raises its first error instead.
        with Progress("import", total) as progress, ungrouped():
            await importer.put_all(items, concurrency, progress)
    except errors.ClientError as error:
        failure = explain(error)
        raise Failure(
            f"{failure}; {importer.summary()}; run the same command again to continue", failure.code
        ) from None


def _show_result(session: Session, importer: Import) -> None:
    counts = {"acknowledged": importer.acknowledged, "resumed": importer.resumed, "left_out": importer.left_out.reasons}
    session.show(counts, importer.summary())


def _preview(session: Session, items: Iterator[Item], format_name: str) -> None:
    count = 0
    total_bytes = 0
    for item in items:
        count += 1
        total_bytes += item.size
        value = item.load()
        if session.is_json:
            write_json({"name": item.name, "key": base64_text(item.key), "value": base64_text(value)})
        else:
            rest = f"... ({size(item.size)})" if item.size > PREVIEW_BYTES else ""
            write(f"{quote(item.key)} = {quote(value[:PREVIEW_BYTES])}{rest}")
    if not session.is_json:
        write(f"would import {count} keys ({size(total_bytes)}), read as {format_name}; nothing was written")
