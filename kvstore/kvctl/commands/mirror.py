"""`kvctl make-mirror`: replicate keys to another cluster."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final

import typer

from kvstore.common.client_urls import parse_endpoints
from kvstore.kvctl.failures import as_usage, usage
from kvstore.kvctl.formats import flush, write
from kvstore.kvctl.session import Session
from kvstore.kvctl.settings import Settings

REPORT_SECONDS: Final = 30.0


async def make_mirror(
    session: Session,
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

    settings = _destination_settings(session.settings, destination, dest_cacert, dest_cert, dest_key)
    async with Session(settings).new_client() as target:
        mirror = Mirror(session.client, target, os.fsencode(prefix), os.fsencode(target_prefix), max_txn_ops, ttls)

        async def report() -> None:
            write(str(mirror.total))
            flush()

        if rev:  # an earlier run has made the initial copy
            await mirror.resume()
        async with asyncio.TaskGroup() as group:
            reporting = group.create_task(_every(REPORT_SECONDS, report))
            refreshing = group.create_task(_every(REFRESH_SECONDS, mirror.refresh))
            if not rev:
                copied_revision = await mirror.copy()
                rev = copied_revision + 1
            await mirror.follow(rev)
            reporting.cancel()
            refreshing.cancel()


def _destination_settings(
    source: Settings, destination: str, cacert: Path | None, cert: Path | None, key: Path | None
) -> Settings:
    """Return the settings for the destination. It uses the source's credentials, unless its URL has its own."""
    with as_usage("make-mirror: "):
        url = parse_endpoints(destination, has_tls=bool(cacert or cert))
    if not url.endpoints:
        raise usage("make-mirror: name an endpoint of the other cluster, such as 10.0.1.1:2379")
    if (cert is None) != (key is None):
        raise usage("make-mirror: --dest-cert and --dest-key must be given together")

    if cacert is None:
        cacert = url.files.get("cacert")
    if cert is None:
        cert = url.files.get("cert")
        key = url.files.get("key")
    settings = replace(source, endpoints=tuple(url.endpoints), cacert=cacert, cert=cert, key=key)
    if url.user or url.token_file:
        return replace(settings, user=url.user, password=url.password, token_file=url.token_file)
    return settings


async def _every(seconds: float, call: Callable[[], Awaitable[None]]) -> None:
    while True:
        await asyncio.sleep(seconds)
        await call()
