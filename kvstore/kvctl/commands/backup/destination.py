"""The `kvctl backup` subcommands for a --backup-dir or --backup-url: status, init and timelines.

Members ship their log to such a destination, for point-in-time recovery. A timeline is the shipped history of one
cluster: base backups, and the log that follows them. The catalog lists a destination's timelines.
"""

import math
import stat
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvstore.client.types import Peer, Shipping
from kvstore.common.paths import is_file
from kvstore.common.times import shown_ns
from kvstore.kvctl.context import Context, NoFields
from kvstore.kvctl.failures import Failure, reported
from kvstore.kvctl.formats import escaped, say
from kvstore.kvctl.tables import show_table

if TYPE_CHECKING:
    from kvstore.operations.backup.complete.catalog import Catalog, Summary

STATUS_TITLES: Final = ("MEMBER", "ROLE", "STATUS")


async def backup_status(context: NoFields) -> None:
    """Show up to when the shipped log can be restored, as each member has found by listing its files.

    The exit code is 1 if no member ships the log, if writes that are older than a minute cannot be restored, if a
    backup folder has vanished, if the heartbeat is refused, or if `kvctl backup verify` has found corrupt files.

    Example:

    kvctl backup status -w table
    """
    peers = (await context.client.peers()).peers
    _show_rows(context, list(map(_status_json, peers)), STATUS_TITLES, map(_status_row, peers))

    reports = [(peer.member.name, peer.shipping) for peer in peers if peer.shipping]
    if not reports:
        raise Failure("no member reports that it ships the log; set --backup-url or --backup-dir on the members")
    for _, shipping in reports:
        if shipping.problem:
            raise Failure(escaped(shipping.problem))
    stale = [name for name, shipping in reports if shipping.is_stale]
    if stale:
        raise Failure(f"the shipped log is stale; the log of {escaped(', '.join(stale))} gives the cause")


def shipping_text(shipping: Shipping) -> str:
    if shipping.problem:
        return f"FAILING: {escaped(shipping.problem)}"
    if not shipping.restorable_time_ns:
        return "nothing can be restored" if shipping.is_stale else "nothing can be restored yet"

    text = f"restorable up to {shown_ns(shipping.restorable_time_ns)}"
    if shipping.is_stale:
        text = f"STALE: {text}"
    if shipping.lag:
        return f"{text}; the writes of the last {math.ceil(shipping.lag)} s are missing"
    return f"{text}; no write is missing"


def _status_row(peer: Peer) -> list[str]:
    if peer.shipping is None:
        role = ""
        status = "reports no shipping" if peer.is_reachable else "unreachable"
    else:
        role = "standby" if peer.shipping.is_standby else "shipper"
        status = shipping_text(peer.shipping)
    return [peer.member.name, role, status]


def _status_json(peer: Peer) -> dict[str, Any]:
    shipping = asdict(peer.shipping) if peer.shipping else None
    return {"member": peer.member.name, "is_reachable": peer.is_reachable, "shipping": shipping}


async def backup_init(
    context: NoFields,
    folder: Annotated[str, typer.Argument(metavar="FOLDER", help="A --backup-dir, or a file:// --backup-url.")],
) -> None:
    """Accept a backup folder that is new, or was emptied on purpose, and create it if needed. This needs no cluster.

    Members refuse a folder that is not the one they have used, since it may be the mount point of a missing share.
    Run this as their user. Within seconds, they continue with a new base backup. An object store does not need it.

    Example:

    kvctl backup init /mnt/backups
    """
    from kvstore.operations.backup.complete.bucket import Bucket
    from kvstore.operations.backup.complete.identity import initialize

    with reported(folder):
        path = Bucket(folder).folder  # None for an object store
        if path is None or is_file(path):
            raise Failure(f"{escaped(folder)} is not a directory")
        initialize(path)
        if _only_root_can_write(path):
            say(f"Warning: only root can write to {escaped(str(path))}; if the members run as another user, chown it")
    context.show({"destination": str(path)}, f"Members now accept {escaped(str(path))}")


def _only_root_can_write(path: Path) -> bool:
    status = path.stat()
    others_may_write = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    is_owned_by_root = status.st_uid == 0
    return is_owned_by_root and not others_may_write


async def backup_timelines(
    context: NoFields,
    destination: Annotated[str, typer.Argument(metavar="DESTINATION", help="A --backup-dir or --backup-url.")],
) -> None:
    """List the timelines of a shipped log, oldest first. This needs neither a cluster nor a key.

    KEYS is about how many keys the cluster had at the LAST time. A timeline without a PARENT began as a new cluster.

    Example:

    kvctl backup timelines s3://backups/prod -w table
    """
    from kvstore.operations.backup.complete.catalog import TITLES, read_catalog

    with reported(destination):
        catalog = read_catalog(destination)
    if not catalog.timelines:
        raise Failure(f"{escaped(catalog.location)} has no shipped log")
    rows = [timeline.columns() for timeline in catalog.timelines]
    _show_rows(context, list(map(_timeline_json, catalog.timelines)), TITLES, rows)
    if advice := ambiguity_warning(catalog):
        say(f"Warning: {advice}")


def _timeline_json(timeline: Summary) -> dict[str, Any]:
    from kvstore.operations.backup.complete.timeline import cluster_of

    return {
        "timeline": timeline.name,
        "cluster_id": cluster_of(timeline.name),
        "parent": timeline.lineage.parent,
        "first_time_ns": timeline.bases[0].time if timeline.bases else None,
        "last_time_ns": timeline.newest.time,
        "keys": timeline.keys,
        "size": timeline.size,
    }


def ambiguity_warning(catalog: Catalog) -> str | None:
    """Return a warning if a restore could not choose a timeline by itself."""
    problem = catalog.choice_needed()
    if not problem:
        return None
    return f"{escaped(problem)}; a restore needs --timeline, and cannot be unattended"


def _show_rows(context: Context, document: Any, titles: Sequence[str], rows: Iterable[list[str]]) -> None:
    if context.is_for_people:
        show_table(context, titles, rows)
    else:
        context.show(document, *("\t".join(map(escaped, row)) for row in rows))
