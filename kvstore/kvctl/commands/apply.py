"""`kvctl diff` and `kvctl apply`: make a prefix equal to a source. See kvstore/kvctl/applying."""

import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeAlias

import typer

from kvstore.client import errors
from kvstore.common.reserved import RESERVED_KEYS
from kvstore.common.sizes import REQUEST_BYTES_CEILING
from kvstore.kvctl.applying.edits import Edit, compare
from kvstore.kvctl.applying.plans import Plan, plan_past, plan_puts
from kvstore.kvctl.applying.review import InParts, confirm_and_commit, show, summary
from kvstore.kvctl.arguments import Yes, require_terminal
from kvstore.kvctl.changes import from_arguments, point_option
from kvstore.kvctl.context import Context, SimpleOrJson
from kvstore.kvctl.copying import KeyRange
from kvstore.kvctl.failures import ExitCode, Failure, LeftOut, explain, usage
from kvstore.kvctl.formats import quote, say
from kvstore.kvctl.importing import options
from kvstore.kvctl.importing.records import Reading
from kvstore.kvctl.importing.sources import Source
from kvstore.kvctl.other_cluster import other_cluster

if TYPE_CHECKING:
    from kvstore.client import Client

File: TypeAlias = Annotated[
    Path | None, typer.Argument(metavar="[SRC]", help="A directory or a file, as for `kvctl import`, or - for stdin.")
]
Target: TypeAlias = Annotated[str, typer.Option("--prefix", help="The prefix that should equal the source.")]
FromPrefix: TypeAlias = Annotated[str | None, typer.Option(help="The source is this other prefix.")]
FromCluster: TypeAlias = Annotated[
    str | None, typer.Option(metavar="URL", help="The source is in this other cluster: host:port,... or a URL.")
]
At: TypeAlias = Annotated[str, point_option("--at", "The source is the prefix itself at this point")]


async def diff(
    context: SimpleOrJson,
    prefix: Target,
    source: File = None,
    from_prefix: FromPrefix = None,
    from_cluster: FromCluster = None,
    at: At = "",
    format_: options.FileFormat = None,
    encoding: options.Encoding = "",
    separator: options.Separator = "/",
    document: options.Document = None,
    key_column: options.KeyColumn = "",
    value_column: options.ValueColumn = "",
    base64: options.Base64 = None,
) -> None:
    """Print how a prefix differs from a file, a directory, another prefix or cluster, or its own past.

    Lines that begin with - show what is stored, and lines with + what the source has. A text of several lines is
    compared by lines, below its key. The exit code is 4 if there is a difference.

    Examples:

    kvctl diff config.yaml --prefix config/

    kvctl diff --prefix config/ --from-cluster 10.0.1.1:2379
    """
    reading = Reading(format_, encoding, separator, key_column, value_column, base64, document=document)
    plan, _ = await _plan(context, os.fsencode(prefix), source, reading, from_prefix, from_cluster, at)
    show(context, plan)
    if plan.edits:
        say(f"Keys: {summary(plan)}")
        raise typer.Exit(ExitCode.DIFFERENT)


async def apply(
    context: SimpleOrJson,
    prefix: Target,
    source: File = None,
    from_prefix: FromPrefix = None,
    from_cluster: FromCluster = None,
    at: At = "",
    yes: Yes = False,
    in_parts: InParts = False,
    any_prefix: Annotated[
        bool, typer.Option("--any-prefix", help="Confirm a prefix that is empty or lacks a final /.")
    ] = False,
    format_: options.FileFormat = None,
    encoding: options.Encoding = "",
    separator: options.Separator = "/",
    document: options.Document = None,
    key_column: options.KeyColumn = "",
    value_column: options.ValueColumn = "",
    base64: options.Base64 = None,
) -> None:
    """Make a prefix equal to a file, a directory, another prefix or cluster, or its own past, in one revision.

    The command prints the differences as `kvctl diff` does, and prompts for confirmation. It deletes the keys that the
    source lacks. It leaves alone equal keys, keys with a lease, and the store's own under kvstore/. Nothing is written
    if the source is empty, if a part of it cannot be read, or if a key under the prefix is put in the meantime.

    Examples:

    kvctl apply config.yaml --prefix config/

    kvctl apply --prefix production/ --from-prefix staging/ --yes
    """
    raw_prefix = os.fsencode(prefix)
    if not prefix.endswith("/") and not any_prefix:
        keys = f"every key that begins with {quote(raw_prefix)}" if prefix else "every key of the cluster"
        raise usage(f"apply may delete {keys}; end --prefix with a /, or confirm it with --any-prefix")
    if from_prefix is not None and not from_prefix.endswith("/") and not any_prefix:
        raise usage("apply may replace every key by a misnamed one; end --from-prefix with a /, or add --any-prefix")
    require_terminal("apply", yes=yes)

    reading = Reading(format_, encoding, separator, key_column, value_column, base64, document=document)
    plan, has_keys = await _plan(context, raw_prefix, source, reading, from_prefix, from_cluster, at)
    if not has_keys:
        raise Failure("nothing was written: the source has no keys; `kvctl del --prefix` empties a prefix")
    show(context, plan)
    if plan.edits:
        await confirm_and_commit(context, plan, f"Apply this to {quote(raw_prefix)}", yes=yes, in_parts=in_parts)
    else:
        say("Nothing to change")


async def _plan(
    context: Context,
    prefix: bytes,
    file: Path | None,
    reading: Reading,
    from_prefix: str | None,
    from_cluster: str | None,
    at: str,
) -> tuple[Plan, bool]:
    """Return the plan, and whether the source has a key that could be written."""
    is_stored = from_prefix is not None or from_cluster is not None
    if [file is not None, is_stored, bool(at)].count(True) != 1:
        raise usage("give one source: a file or directory, --at, or --from-prefix and/or --from-cluster")
    if at:
        plan, changes = await plan_past(context.client, KeyRange.of_prefix(prefix), from_arguments(at, is_state=True))
        past = await context.client.state_at(*plan.keys, revision=changes.from_revision, keys_only=True, partial=True)
        return plan, bool([kv async for kv in past if Edit(kv.key, None, kv).skip_reason is None])

    source_prefix = prefix if from_prefix is None else os.fsencode(from_prefix)
    if file is not None:
        puts = _read_file(file, prefix, reading)
    elif from_cluster is not None:
        async with other_cluster(context, "--from-cluster", from_cluster) as client:
            try:
                puts = await _read_prefix(client, source_prefix, prefix)
            except errors.NotConnected as error:
                reason = f"{error.message}; check its address, and for TLS give kvstores://HOST?credentials=FOLDER"
                raise Failure(f"the cluster of --from-cluster: {reason}", ExitCode.UNAVAILABLE) from None
            except errors.ClientError as error:
                raise explain(error, f"the cluster of --from-cluster: {error.message}") from None
    elif prefix.startswith(source_prefix) or source_prefix.startswith(prefix):
        raise usage("--prefix and --from-prefix overlap, so the change would alter its own source")
    else:
        puts = await _read_prefix(context.client, source_prefix, prefix)
    # A lone JSON value, such as the `null` of a failed query, is stored under the prefix itself.
    has_keys = any(edit.skip_reason is None and (is_stored or edit.key != prefix) for edit in puts)
    return await plan_puts(context.client, prefix, puts), has_keys


def _read_file(file: Path, prefix: bytes, reading: Reading) -> list[Edit]:
    source = Source(file, prefix, reading, REQUEST_BYTES_CEILING, False, LeftOut(), is_import=False)
    with source.checked() as (items, _):
        return [Edit.put(item.key, item.load(), item.deadline, is_leased=item.is_leased) for item in items]


async def _read_prefix(client: Client, source_prefix: bytes, prefix: bytes) -> list[Edit]:
    with_ttls = bool(await client.find_ttl(source_prefix))
    puts = []
    async for stored in compare(client, KeyRange.of_prefix(source_prefix), 0, [], with_ttls=with_ttls):
        key = prefix + stored.key.removeprefix(source_prefix)
        if key and stored.before and not stored.key.startswith(RESERVED_KEYS):
            puts.append(Edit.put(key, stored.before.value, stored.before_deadline, is_leased=bool(stored.before.lease)))
    return puts
