"""`kvctl make-mirror`: replicate keys to another cluster."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated, Final

import typer

from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import flush, write
from kvstore.kvctl.other_cluster import other_cluster

REPORT_SECONDS: Final = 30.0


async def make_mirror(
    context: Context,
    destination: Annotated[str, typer.Argument(help="Endpoints of the destination cluster: host:port,...")],
    prefix: Annotated[str, typer.Option(help="Copy only the keys with this prefix.")] = "",
    dest_prefix: Annotated[
        str | None, typer.Option(help="Replace --prefix with this prefix in the destination.")
    ] = None,
    no_dest_prefix: Annotated[
        bool, typer.Option("--no-dest-prefix", help="Strip --prefix from the keys in the destination.")
    ] = False,
    rev: Annotated[int, typer.Option(help="Skip the initial copy, and start with the changes at this revision.")] = 0,
    max_txn_ops: Annotated[int, typer.Option(min=1, help="Maximum number of changes per transaction.")] = 128,
    dest_cacert: Annotated[Path | None, typer.Option(help="Like --cacert, for the destination.")] = None,
    dest_cert: Annotated[Path | None, typer.Option(help="Like --cert, for the destination.")] = None,
    dest_key: Annotated[Path | None, typer.Option(help="Like --key, for the destination.")] = None,
    ttls: Annotated[bool, typer.Option(help="Copy TTLs, so that keys also expire after the mirror stops.")] = True,
) -> None:
    """Copy all keys to another cluster, then replicate every change until Ctrl-C.

    The changes of one revision are copied in one transaction, unless they exceed --max-txn-ops or 512 KiB. Leases are
    not copied, and keys that exist only in the destination are left alone. The number of copied changes is printed
    every 30 seconds. TTLs are copied and their renewals are polled. Messages and offsets are skipped, unless a prefix
    names them. A TTL that `expire` gives to a key that was copied without one is not copied.

    A restarted mirror goes on where it has stopped, and fails if the source has pruned those changes. It stores its
    position in the destination, under kvstore/mirrors/.

    Examples:

    kvctl make-mirror 10.0.1.1:2379

    kvctl make-mirror 10.0.1.1:2379 --prefix config/ --dest-prefix backup/config/
    """
    from kvstore.kvctl.mirroring import REFRESH_SECONDS, Mirror

    if no_dest_prefix and dest_prefix is not None:
        raise usage("make-mirror: give either --dest-prefix or --no-dest-prefix")
    if no_dest_prefix:
        target_prefix = ""
    elif dest_prefix is None:
        target_prefix = prefix
    else:
        target_prefix = dest_prefix

    if (dest_cert is None) != (dest_key is None):
        raise usage("make-mirror: --dest-cert and --dest-key must be given together")

    async with other_cluster(context, "make-mirror", destination, dest_cacert, dest_cert, dest_key) as target:
        mirror = Mirror(context.client, target, os.fsencode(prefix), os.fsencode(target_prefix), max_txn_ops, ttls)

        async def report() -> None:
            write(str(mirror.total))
            flush()

        async with asyncio.TaskGroup() as group:
            reporting = group.create_task(_every(REPORT_SECONDS, report))
            refreshing = group.create_task(_every(REFRESH_SECONDS, mirror.refresh))
            await mirror.run(rev)
            reporting.cancel()
            refreshing.cancel()


async def _every(seconds: float, call: Callable[[], Awaitable[None]]) -> None:
    while True:
        await asyncio.sleep(seconds)
        await call()
