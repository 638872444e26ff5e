"""The subcommands that read and write keys: put, get, del, txn and watch.

A range is a first key and an exclusive end, which is None for a single key. `os.fsencode` recovers the exact bytes of
an argument. The annotation `NoTable` is a `Context` that refuses `-w table`.
"""

import asyncio
import os
import shutil
import sys
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.client.types import DeleteResult, Event, GetResult, KeyValue, PutResult, WatchResponse
from kvstore.kvctl import printers
from kvstore.kvctl.arguments import (
    ORDERS,
    SORT_BY,
    FirstKey,
    FromKey,
    IdempotencyKey,
    Prefix,
    RangeEnd,
    RangeEndOption,
    key_and_range,
    lease_id,
    value_bytes,
)
from kvstore.kvctl.commands.ttl import parse_ttl
from kvstore.kvctl.context import Context, NoTable
from kvstore.kvctl.failures import Failure, usage
from kvstore.kvctl.formats import flush, quote, say, text_of, write, write_table
from kvstore.kvctl.printers import write_result
from kvstore.kvctl.settings import WriteOut
from kvstore.settings.values import seconds

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.pb.keys_pb2 import KeysPutRequest
    from kvstore.pb.rpc_pb2 import Compare, PutRequest


WATCH_PRINTERS: Final[dict[WriteOut, Callable[[WatchResponse], None]]] = {
    WriteOut.SIMPLE: printers.write_watch_simple,
    WriteOut.JSON: printers.write_watch_json,
    WriteOut.FIELDS: printers.write_watch_fields,
}
VARIABLE_BYTES_MAX: Final = 120 << 10  # Linux starts no program with an environment variable of 128 KiB


async def put(
    context: NoTable,
    key: Annotated[str, typer.Argument(help="The key.")],
    value: Annotated[str | None, typer.Argument(help="The value. Read from stdin if omitted or -.")] = None,
    lease: Annotated[str, typer.Option(help="Attach the key to this lease (a hexadecimal ID).")] = "0",
    prev_kv: Annotated[bool, typer.Option("--prev-kv", help="Also print the key's previous value.")] = False,
    ignore_value: Annotated[
        bool, typer.Option("--ignore-value", help="Keep the current value and change only the lease.")
    ] = False,
    ignore_lease: Annotated[bool, typer.Option("--ignore-lease", help="Keep the key's lease.")] = False,
    ttl: Annotated[
        str | None, typer.Option(help="Delete the key after this duration, such as 30s. Without it, a TTL is removed.")
    ] = None,
    idempotency_key: IdempotencyKey = None,
    keep_ttl: Annotated[bool, typer.Option("--keep-ttl", help="Keep the key's TTL, if it has one.")] = False,
    if_absent: Annotated[bool, typer.Option("--if-absent", help="Write only if the key does not exist.")] = False,
    if_value: Annotated[str | None, typer.Option(help="Write only if the key has this value.")] = None,
    if_mod_revision: Annotated[
        int | None, typer.Option(min=0, help="Write only if the key was last modified at this revision.")
    ] = None,
) -> None:
    """Write a key.

    If a condition does not hold, nothing is written and the exit code is 1.

    Examples:

    kvctl put config/color green

    kvctl put sessions/7 alice --ttl 30m

    kvctl put config/logo < logo.png

    kvctl put numbers/n -- -1

    kvctl put config/color blue --if-value green
    """
    from kvstore.client import txn as ops

    if ignore_value and value is not None:
        raise usage("put: give either a value or --ignore-value")
    if keep_ttl and ttl is not None:
        raise usage("put: give either --ttl or --keep-ttl")

    options: ops.PutOptions = {
        "lease": lease_id(lease),  # 0 means no lease
        "prev_kv": prev_kv,
        "ignore_value": ignore_value,
        "ignore_lease": ignore_lease,
    }
    ttl_seconds = parse_ttl(ttl, "put: --ttl")
    raw_key = os.fsencode(key)
    data = b"" if ignore_value else value_bytes(value)
    conditions = [ops.version(raw_key).equals(0)] if if_absent else []
    if if_value is not None:
        conditions.append(ops.value(raw_key).equals(os.fsencode(if_value)))
    if if_mod_revision is not None:
        conditions.append(ops.mod_revision(raw_key).equals(if_mod_revision))
    if conditions:
        request = ops.put(raw_key, data, ttl=ttl_seconds, keep_ttl=keep_ttl, **options)
        result = await put_if(context.client, conditions, request, idempotency_key)
    else:
        result = await context.client.put(
            raw_key, data, ttl=ttl_seconds, keep_ttl=keep_ttl, idempotency_key=idempotency_key, **options
        )
    write_result(result, context.write_out)


async def put_if(
    client: Client,
    conditions: list[Compare],
    request: PutRequest | KeysPutRequest,
    idempotency_key: str | None = None,
) -> PutResult:
    """Write a key if the conditions hold. Otherwise, raise a Failure that tells the key's state."""
    from kvstore.client import txn as ops

    read = ops.get(request.key, keys_only=True)
    result = await client.txn(conditions, [request], [read], idempotency_key=idempotency_key)
    [response] = result.responses
    if isinstance(response, PutResult):
        return replace(response, header=result.header)
    assert isinstance(response, GetResult)
    state = f"was last modified at revision {response.kvs[0].mod_revision}" if response.kvs else "does not exist"
    raise Failure(f"{quote(request.key)} is not as expected: it {state}; nothing was written")


class Consistency(StrEnum):
    LINEARIZABLE = "l"
    SERIALIZABLE = "s"


async def get(
    context: Context,
    key: FirstKey,
    range_end: RangeEnd = None,
    range_end_option: RangeEndOption = None,
    prefix: Prefix = False,
    from_key: FromKey = False,
    rev: Annotated[int, typer.Option(help="Read the keys as of this revision; 0 means the latest.")] = 0,
    limit: Annotated[int, typer.Option(help="Print at most this many keys; 0 means no limit.")] = 0,
    sort_by: Annotated[str, typer.Option(help="Sort by CREATE, KEY, MODIFY, VALUE or VERSION.")] = "",
    order: Annotated[str, typer.Option(help="Sort order: ASCEND or DESCEND.")] = "",
    keys_only: Annotated[bool, typer.Option("--keys-only", help="Print only the keys.")] = False,
    count_only: Annotated[bool, typer.Option("--count-only", help="Print only the number of keys.")] = False,
    consistency: Annotated[
        Consistency, typer.Option(help="l for a linearizable read; s for a serializable read, which may be stale.")
    ] = Consistency.LINEARIZABLE,
    max_staleness: Annotated[
        str,
        typer.Option(
            help="Accept data that is stale by up to this duration, such as 5s, so that any member or learner "
            "can serve the read."
        ),
    ] = "0s",
    print_value_only: Annotated[bool, typer.Option("--print-value-only", help="Print only the values.")] = False,
    raw: Annotated[
        bool, typer.Option("--raw", help="Print one key's value exactly, without a newline. The key must exist.")
    ] = False,
    only_readable: Annotated[
        bool, typer.Option("--only-readable", help="Omit the keys that the user may not read, instead of failing.")
    ] = False,
) -> None:
    """Read a key or a range of keys.

    A key that does not exist prints nothing and is not an error.

    Examples:

    kvctl get config/color

    kvctl get config/ --prefix --keys-only

    kvctl get a m --limit 10

    kvctl get config/color --rev 7

    kvctl get config/logo --raw > logo.png
    """
    if sort_by.lower() not in SORT_BY:
        raise usage(f"get: --sort-by {sort_by}: must be CREATE, KEY, MODIFY, VALUE or VERSION")
    if order.lower() not in ORDERS:
        raise usage(f"get: --order {order}: must be ASCEND or DESCEND")

    staleness = seconds(max_staleness, "get: --max-staleness")
    if staleness and consistency is Consistency.SERIALIZABLE:
        raise usage("get: --consistency=s accepts data of any age; omit either --max-staleness or --consistency")
    if print_value_only and context.write_out is not WriteOut.SIMPLE:
        raise usage("get: --print-value-only works with -w simple only")

    first_key, end = key_and_range("get", key, range_end, range_end_option, prefix, from_key)
    if raw and (end is not None or keys_only or count_only or context.write_out is not WriteOut.SIMPLE):
        raise usage("get: --raw prints the value of one key, so it takes no range, --keys-only, --count-only or -w")
    is_unsorted_range = end is not None and not sort_by and not order
    if only_readable and not is_unsorted_range:
        raise usage("get: --only-readable needs a range of keys, and cannot be sorted")

    read: Callable[..., Awaitable[GetResult]] = context.client.get
    if only_readable:
        from kvstore.kvctl.readable import get_readable

        read = partial(get_readable, context.client)

    result = await read(
        first_key,
        end,
        revision=rev,
        limit=limit,
        sort_by=SORT_BY[sort_by.lower()],
        order=ORDERS[order.lower()],
        keys_only=keys_only,
        count_only=count_only,
        max_staleness=staleness,
        serializable=consistency is Consistency.SERIALIZABLE,
    )
    if not raw:
        _print_keys(context, result, count_only, print_value_only)
    elif result.value is None:
        raise Failure(f"{quote(first_key)} does not exist")
    else:
        sys.stdout.buffer.write(result.value)


def _print_keys(context: Context, result: GetResult, count_only: bool, print_value_only: bool) -> None:
    if context.write_out is WriteOut.TABLE:
        write_table(printers.KV_TITLES, [printers.kv_row(kv, text_of(kv.value)) for kv in result.kvs])
    elif context.write_out is WriteOut.SIMPLE and count_only:
        write(str(result.count))
    elif print_value_only:
        for kv in result.kvs:
            write(kv.value)
    else:
        write_result(result, context.write_out)


async def del_(
    context: NoTable,
    key: FirstKey,
    range_end: RangeEnd = None,
    range_end_option: RangeEndOption = None,
    prefix: Prefix = False,
    from_key: FromKey = False,
    prev_kv: Annotated[bool, typer.Option("--prev-kv", help="Also print the deleted keys and values.")] = False,
    chunk_size: Annotated[
        int,
        typer.Option(
            min=0, help="Delete this many keys per request, so that other writes can interleave; 0 deletes all at once."
        ),
    ] = 0,
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Delete a key or a range of keys, and print how many were deleted.

    Examples:

    kvctl del config/color

    kvctl del config/ --prefix --prev-kv

    kvctl del logs/ --prefix --chunk-size 5000
    """
    if chunk_size and idempotency_key is not None:
        raise usage("del: --chunk-size makes several writes, so it cannot have an --idempotency-key")

    first_key, end = key_and_range("del", key, range_end, range_end_option, prefix, from_key)
    if chunk_size and end is not None:
        result = await _delete_in_chunks(context.client, first_key, end, chunk_size, prev_kv)
    else:
        result = await context.client.delete(first_key, end, prev_kv=prev_kv, idempotency_key=idempotency_key)
    write_result(result, context.write_out)


async def _delete_in_chunks(client: Client, first_key: bytes, end: bytes, size: int, prev_kv: bool) -> DeleteResult:
    """Delete a range in chunks and merge the results. This is not atomic: each chunk has its own revision."""
    deleted = 0
    prev_kvs: tuple[KeyValue, ...] = ()
    while True:
        # A delete has no limit, so a read finds out where the chunk ends.
        chunk = await client.get(first_key, end, limit=size, keys_only=True)
        chunk_end = end
        if chunk.more:
            chunk_end = chunk.kvs[-1].key + b"\0"  # the first possible key after the chunk
        result = await client.delete(first_key, chunk_end, prev_kv=prev_kv)
        deleted += result.deleted
        prev_kvs += result.prev_kvs
        if not chunk.more:
            return DeleteResult(result.header, deleted, prev_kvs)
        first_key = chunk_end


async def txn(
    context: NoTable,
    file: Annotated[
        Path | None, typer.Argument(help="File with the transaction. Read from stdin if omitted or -.")
    ] = None,
    interactive: Annotated[bool, typer.Option("--interactive", "-i", help="Prompt for each part.")] = False,
    idempotency_key: IdempotencyKey = None,
) -> None:
    """Run a transaction: compare keys, then run one of two lists of operations.

    The input has three parts, each terminated by a blank line: the comparisons, the operations to run if all of them
    are true, and the operations to run otherwise. All writes share one revision.

    Example:

    printf 'value("job") = "open"\\n\\nput job "in work"\\n\\nget job\\n\\n' | kvctl txn

    A comparison is value, version, create, mod or lease, then ("KEY"), then =, !=, < or >, then "VALUE".
    An operation is put, get, del, increment, ttl or expire with its options, signal ID NAME [JSON], or
    append STREAM EVENT... [--expected VERSION].
    """
    from kvstore.kvctl.txn_language import bounded_lines, parse, stdin_lines

    lines: Iterable[str]
    if file is not None and str(file) != "-":
        with file.open(errors="surrogateescape") as opened:
            lines = list(bounded_lines(opened))
    elif interactive or sys.stdin.isatty():
        lines = stdin_lines(prompt=True)
    else:
        lines = list(stdin_lines(prompt=False))  # too many are refused before the time is spent on parsing them

    comparisons, then, otherwise = parse(lines)
    result = await context.client.txn(comparisons, then, otherwise, idempotency_key=idempotency_key)
    write_result(result, context.write_out)


async def watch(
    context: NoTable,
    key: FirstKey,
    range_end: RangeEnd = None,
    command: Annotated[
        list[str] | None, typer.Argument(metavar="-- COMMAND", help="A command to run after each change.")
    ] = None,
    range_end_option: RangeEndOption = None,
    prefix: Prefix = False,
    from_key: FromKey = False,
    rev: Annotated[int, typer.Option(help="Start at this revision; 0 watches only new changes.")] = 0,
    prev_kv: Annotated[bool, typer.Option("--prev-kv", help="Also print the previous value.")] = False,
    progress_notify: Annotated[
        bool,
        typer.Option("--progress-notify", help="Periodically print the current revision while there are no changes."),
    ] = False,
) -> None:
    """Print every change to a key or a range of keys, until Ctrl-C.

    If a member fails, the watch resumes on another member without missing events.

    The command runs once for each changed key, one run at a time. If it fails, kvctl exits with 1. As in etcdctl, its
    environment has ETCD_WATCH_REVISION, and in double quotes ETCD_WATCH_EVENT_TYPE, ETCD_WATCH_KEY and
    ETCD_WATCH_VALUE. A variable of more than 120 KiB is left out.

    Examples:

    kvctl watch config/ --prefix

    kvctl watch config/color --rev 1 --prev-kv

    kvctl watch config/proxy -- systemctl reload nginx
    """
    if command and not shutil.which(command[0]):
        raise usage(f"watch: {command[0]}: no such command; the words after -- are a command to run")
    first_key, end = key_and_range("watch", key, range_end, range_end_option, prefix, from_key)
    show = WATCH_PRINTERS[context.write_out]
    stream = context.client.watch(first_key, end, start_revision=rev, prev_kv=prev_kv, progress_notify=progress_notify)
    async with stream as responses:
        async for response in responses:
            show(response)
            flush()
            if command:
                for event in response.events:
                    await _run_after_change(command, event, response.header.revision)


async def _run_after_change(command: list[str], event: Event, revision: int) -> None:
    environment = {**os.environ, "ETCD_WATCH_REVISION": str(revision), "ETCD_WATCH_EVENT_TYPE": f'"{event.type}"'}
    for name, data in (("ETCD_WATCH_KEY", event.kv.key), ("ETCD_WATCH_VALUE", event.kv.value)):
        environment[name] = quote(data)
        if len(environment[name].encode()) > VARIABLE_BYTES_MAX:
            del environment[name]
            say(f"warning: {name} is too large for the command's environment at revision {event.kv.mod_revision}")
    process = await asyncio.create_subprocess_exec(*command, env=environment)
    if code := await process.wait():
        raise Failure(f"{command[0]} exited with {code} after the change at revision {event.kv.mod_revision}")
