"""`kvctl import`: load a directory, a dump of another store or a configuration file. See kvstore/kvctl/importing."""

import os
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Annotated, Final

import typer

from kvstore.cli.progress import Progress
from kvstore.client import errors
from kvstore.common.paths import exists
from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import ExitCode, Failure, LeftOut, explain
from kvstore.kvctl.formats import base64_text, counted, quote, say, size, write, write_json
from kvstore.kvctl.importing import options
from kvstore.kvctl.importing.items import Item
from kvstore.kvctl.importing.loader import Import
from kvstore.kvctl.importing.records import Leased, Reading
from kvstore.kvctl.importing.sources import Source
from kvstore.kvctl.invocation import ungrouped
from kvstore.settings.values import seconds

REQUEST_BYTES_MAX: Final = 1536 * 1024  # the server's default --max-request-bytes
PREVIEW_BYTES: Final = 200  # how much of each value a dry run prints


async def import_(
    context: Context,
    source: Annotated[Path, typer.Argument(metavar="SRC", help="A directory, a file, or - for stdin.")],
    prefix: Annotated[str, typer.Option("--prefix", help="Prefix to prepend to each key, such as site/.")],
    concurrency: Annotated[int, typer.Option(min=1, max=1024, help="Number of concurrent transactions.")] = 4,
    retry_for: Annotated[str, typer.Option(help="How long to retry a write while the cluster is unavailable.")] = "5m",
    max_request_bytes: Annotated[
        int, typer.Option(help="A value whose request would exceed this size is invalid.")
    ] = REQUEST_BYTES_MAX,
    acked: Annotated[
        Path | None, typer.Option(help="File in which to log each acknowledged put and its revision.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print the keys and values, and write nothing.")] = False,
    format_: options.FileFormat = None,
    encoding: options.Encoding = "",
    skip_invalid: Annotated[
        bool | None,
        typer.Option(
            help="Import the valid records even if others are invalid.", show_default="for directories and JSON Lines"
        ),
    ] = None,
    separator: options.Separator = "/",
    document: options.Document = None,
    key_column: options.KeyColumn = "",
    value_column: options.ValueColumn = "",
    base64: options.Base64 = None,
    leased: Annotated[
        Leased, typer.Option(help="Skip keys that have or had a lease, or store them forever.")
    ] = Leased.SKIP,
    allow_empty: Annotated[
        bool, typer.Option("--allow-empty", help="Accept a file without records, or an etcd dump without values.")
    ] = False,
) -> None:
    """Import a directory, a dump of kvstore, etcd or Consul, or a JSON, YAML, TOML, .env, .properties or CSV file.

    A file is checked completely first. If a record is invalid, its line and the cause are printed, and nothing is
    written. In a directory or a JSON Lines file, invalid items are skipped instead, and the exit code is 5.

    Keys from `kvctl export` keep their time of expiry. Messages and offsets are skipped, unless --prefix names them.

    Equal values are not written again, so after an interruption, run the same command again. Keys under the prefix that
    the source lacks are named, and stay; `kvctl apply` deletes them.

    The file of --acked has one JSON line for each key that is stored, with `name`, `key` (base64) and `revision`.

    Examples:

    kvctl import ./site --prefix site/

    kvctl import backup.jsonl --prefix ''

    kvctl import config.yaml --prefix config/ --dry-run
    """
    retry_seconds = seconds(retry_for, "--retry-for")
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
            _preview(context, items, reader.format_name)
        else:
            if acked and not exists(acked):
                acked.touch(0o600)  # it names keys
            with acked.open("wb") if acked else nullcontext() as acked_file:
                importer = Import(context.client, acked_file, left_out, leased, retry_seconds)
                await _run_import(importer, items, total, prefix=raw_prefix, concurrency=concurrency)
            _show_result(context, importer)

    if left_out.reasons:
        raise Failure(f"{len(left_out.reasons)} files or lines were skipped, see above", ExitCode.PARTIAL)


async def _run_import(importer: Import, items: Iterator[Item], total: int, *, prefix: bytes, concurrency: int) -> None:
    """Put all items. If a request fails, raise a Failure that says how far the import got."""
    try:
        # The concurrent writes fail with an ExceptionGroup. `ungrouped` raises its first error instead.
        with Progress("import", total) as progress, ungrouped():
            await importer.run(prefix, items, concurrency, progress)
    except errors.ClientError as error:
        failure = explain(error)
        raise Failure(
            f"{failure}; {importer.summary()}; run the same command again to continue", failure.code
        ) from None


def _show_result(context: Context, importer: Import) -> None:
    counts = {"acknowledged": importer.acknowledged, "unchanged": importer.unchanged, "not_in_source": importer.extra}
    context.show(counts | {"left_out": importer.left_out.reasons}, importer.summary())
    if importer.extra:
        names = ", ".join(map(quote, importer.extra_keys))
        more = ", ..." if importer.extra > len(importer.extra_keys) else ""
        extra = counted(importer.extra, "key")
        say(f"warning: the prefix keeps {extra} that the source lacks, which `kvctl apply` deletes: {names}{more}")


def _preview(context: Context, items: Iterator[Item], format_name: str) -> None:
    count = 0
    total_bytes = 0
    for item in items:
        count += 1
        total_bytes += item.size
        value = item.load()
        if context.is_json:
            write_json({"name": item.name, "key": base64_text(item.key), "value": base64_text(value)})
        else:
            rest = f"... ({size(item.size)})" if item.size > PREVIEW_BYTES else ""
            write(f"{quote(item.key)} = {quote(value[:PREVIEW_BYTES])}{rest}")
    if not context.is_json:
        write(f"would import {count} keys ({size(total_bytes)}), read as {format_name}; nothing was written")
