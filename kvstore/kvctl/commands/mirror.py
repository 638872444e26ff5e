"""`kvctl make-mirror`: replicate keys to another cluster."""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvstore.client import errors
from kvstore.client.types import prefix_end
from kvstore.kvctl.failures import usage
from kvstore.kvctl.formats import flush, write
from kvstore.kvctl.session import Session

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.client.txn import Request


PAGE_KEYS: Final = 1000
TXN_BYTES_MAX: Final = 512 * 1024
REPORT_SECONDS: Final = 30.0
RETRY_SECONDS: Final = 1.0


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
) -> None:
    """Copy all keys to another cluster, then replicate every change until Ctrl-C.

    The changes of one revision are copied in one transaction, unless they exceed --max-txn-ops or 512 KiB. Leases are
    not copied, and keys that exist only in the destination are left alone. The number of copied changes is printed
    every 30 seconds.

    Examples:

    kvctl make-mirror 10.0.1.1:2379

    kvctl make-mirror 10.0.1.1:2379 --prefix config/ --dest-prefix backup/config/
    """
    if no_dest_prefix and dest_prefix is not None:
        raise usage("make-mirror: give either --dest-prefix or --no-dest-prefix")
    target_prefix = "" if no_dest_prefix else prefix if dest_prefix is None else dest_prefix
    endpoints = tuple(filter(None, (part.strip() for part in destination.split(","))))
    if not endpoints:
        raise usage("make-mirror: name an endpoint of the other cluster, such as 10.0.1.1:2379")
    if (dest_cert is None) != (dest_key is None):
        raise usage("make-mirror: --dest-cert and --dest-key must be given together")
    settings = replace(session.settings, endpoints=endpoints, cacert=dest_cacert, cert=dest_cert, key=dest_key)
    async with session.client() as source, Session(settings).client() as target:
        mirror = Mirror(source, target, os.fsencode(prefix), os.fsencode(target_prefix), max_txn_ops)
        async with asyncio.TaskGroup() as group:
            reporting = group.create_task(mirror.report())
            try:
                await mirror.follow(rev if rev else await mirror.copy() + 1)
            finally:
                reporting.cancel()


class Mirror:
    """Writes changes strictly in order, so retrying a write is idempotent."""

    def __init__(self, source: "Client", target: "Client", prefix: bytes, target_prefix: bytes, ops_max: int) -> None:
        self._source = source
        self._target = target
        self._prefix = prefix
        self._target_prefix = target_prefix
        self._ops_max = ops_max
        self._changes: dict[bytes, Request] = {}  # the pending transaction, which may contain a key only once
        self._bytes = 0
        self.total = 0

    async def copy(self) -> int:
        """Copy all current keys, and return the revision at which they were read."""
        key, end, revision = self._prefix or b"\0", prefix_end(self._prefix), 0
        while True:
            page = await self._source.get(key, end, limit=PAGE_KEYS, revision=revision)
            revision = revision or page.header.revision
            for kv in page.kvs:
                await self._add(kv.key, kv.value)
            await self._commit()
            if not page.more:
                return revision
            key = page.kvs[-1].key + b"\0"

    async def follow(self, revision: int) -> None:
        """Copy every change, starting at `revision`."""
        async with self._source.watch(self._prefix, prefix=True, start_revision=revision) as watch:
            async for response in watch:
                last = 0
                for event in response.events:
                    if last and event.kv.mod_revision > last:
                        await self._commit()
                    last = event.kv.mod_revision
                    await self._add(event.kv.key, None if event.type == "DELETE" else event.kv.value)
                await self._commit()

    async def _add(self, key: bytes, value: bytes | None) -> None:
        from kvstore.client import txn

        key = self._target_prefix + key.removeprefix(self._prefix)
        size = len(key) + len(value or b"")
        if key in self._changes or len(self._changes) >= self._ops_max or self._bytes + size > TXN_BYTES_MAX:
            await self._commit()
        self._changes[key] = txn.delete(key) if value is None else txn.put(key, value)
        self._bytes += size

    async def _commit(self) -> None:
        if self._changes:
            changes = list(self._changes.values())
            await with_retries(lambda: self._target.txn(then=changes))
            self.total += len(changes)
            self._changes.clear()
            self._bytes = 0

    async def report(self) -> None:
        while True:
            await asyncio.sleep(REPORT_SECONDS)
            write(str(self.total))
            flush()


async def with_retries(call: Callable[[], Awaitable[object]]) -> None:
    """Retry a call until the destination responds. The first failure is reported on stderr."""
    reported = False
    while True:
        try:
            await call()
            return
        except (errors.Unavailable, errors.Overloaded) as error:
            if isinstance(error, errors.NoSpace):
                raise
            if not reported:
                print(f"the destination cluster is unavailable, retrying: {error}", file=sys.stderr)
                reported = True
        await asyncio.sleep(RETRY_SECONDS)
