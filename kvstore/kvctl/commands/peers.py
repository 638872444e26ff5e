"""`kvctl peers`: connectivity and replication lag between members."""

import asyncio
import sys
from typing import Annotated, Any, Final

import typer

from kvstore.client.errors import Unavailable, Unimplemented
from kvstore.client.types import Peer, PeerList
from kvstore.kvctl.context import Context
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import escaped, flush, present, quote, write, write_json
from kvstore.kvctl.printers import response_json, write_header_fields
from kvstore.kvctl.settings import WriteOut
from kvstore.kvctl.tables import show_table

TITLES: Final = ("ID", "NAME", "ROLE", "VERSION", "ZONE", "LAG", "REACHES", "NEXT")
POLL_SECONDS: Final = 1.0
CLEAR: Final = "\x1b[H\x1b[J"  # clears the terminal


async def peers(
    context: Context,
    watch: Annotated[
        bool,
        typer.Option("--watch", help="Refresh until Ctrl-C. Without a terminal, print only when something changes."),
    ] = False,
) -> None:
    """Show connectivity between members, replication lag, and the autopilot's next step.

    This also works without a leader. LAG is measured in log entries.

    Examples:

    kvctl peers

    kvctl peers --watch
    """
    previous: list[Any] = []
    redraws_screen = watch and sys.stdout.isatty() and context.is_for_people
    while True:
        try:
            cluster = await context.client.peers()
        except Unimplemented:
            raise Failure("this server has no `kvctl peers`: it is etcd") from None
        except Unavailable as error:
            if not watch:
                raise
            print(await context.reason(error), file=sys.stderr)
            await asyncio.sleep(POLL_SECONDS)
            continue
        shortage = _shortage(cluster)
        current = [shortage, *map(_stable_fields, cluster.peers)]
        if redraws_screen:
            sys.stdout.buffer.write(CLEAR.encode())
        if redraws_screen or current != previous:
            _write(context, cluster)
            flush()
            if shortage:
                print(shortage, file=sys.stderr)
        previous = current

        if not watch:
            return
        await asyncio.sleep(POLL_SECONDS)


def _shortage(cluster: PeerList) -> str:
    """Return a warning if the cluster has fewer voters than it wants, and otherwise ""."""
    if len(cluster.voters) >= (cluster.voters_wanted or 0):
        return ""
    counts = f"{len(cluster.voters)} of the {cluster.voters_wanted} that are wanted"
    return f"Warning: too few voters, {counts}. Unless a learner is about to be promoted, add a member."


def _stable_fields(peer: Peer) -> tuple[Any, ...]:
    """Return the fields that `--watch` compares to decide whether to print again. Durations and lag are excluded."""
    links = {link.member_id: link.is_reachable for link in peer.links}
    condition, _, _ = peer.unfit.partition(":")  # "slow" in "slow: fsync takes 620 ms"
    return peer.member.id, peer.member.name, _role(peer), peer.version, peer.zone, links, condition


def _write(context: Context, cluster: PeerList) -> None:
    names = {peer.member.id: escaped(peer.member.name) or f"{peer.member.id:x}" for peer in cluster.peers}
    if context.is_json:
        write_json(response_json(cluster.header) | {"peers": [_json(peer, names) for peer in cluster.peers]})
    elif context.is_for_people:
        show_table(context, TITLES, [_row(peer, names) for peer in cluster.peers])
    elif context.write_out is WriteOut.FIELDS:
        write_header_fields(cluster.header)
        for peer in cluster.peers:
            for title, text in zip(TITLES, _row(peer, names), strict=True):
                name = title if title == "ID" else title.capitalize()
                write(f'"{name}" : {quote(text.encode())}')
            write()
    else:
        for peer in cluster.peers:
            write(", ".join(_row(peer, names)))


def _row(peer: Peer, names: dict[int, str]) -> tuple[str, ...]:
    """Return the cells under TITLES. `names` has the name of each member by its ID."""
    version = zone = lag = reaches = ""
    if not peer.is_reachable:
        reaches = "does not answer"
    else:
        version = escaped(peer.version)
        zone = escaped(peer.zone)
        lag = str(peer.lag)
        reaches = _links_text(peer, names)
    id_ = peer.member.id
    # `unfit` describes the member's health problem, and `next` is the autopilot's next step for the member.
    notes = [note for note in (peer.unfit, peer.next) if note]
    return f"{id_:x}", names[id_], _role(peer), version, zone, lag, reaches, escaped("; ".join(notes))


def _role(peer: Peer) -> str:
    if peer.is_leader:
        return "leader"
    return "learner" if peer.member.is_learner else "voter"


def _links_text(peer: Peer, names: dict[int, str]) -> str:
    """Summarize a member's links, naming only the peers that it cannot reach."""
    if not peer.links:
        return "is alone"

    unreachable = []
    for link in peer.links:
        if not link.is_reachable:
            name = names.get(link.member_id, f"{link.member_id:x}")
            unreachable.append(f"{name} ({_short_duration(link.seconds)})")
    if unreachable:
        return f"not {', '.join(unreachable)}"
    return f"all for {_short_duration(min(link.seconds for link in peer.links))}"


def _short_duration(seconds: float) -> str:
    """Format a duration briefly: 12s, 5m, 3h, 2d."""
    for unit, size in (("d", 86400), ("h", 3600), ("m", 60)):
        # A unit is used only for two or more of it, because "90s" is more precise than "1m".
        if seconds >= 2 * size:
            return f"{seconds // size:.0f}{unit}"
    return f"{int(seconds)}s"


def _json(peer: Peer, names: dict[int, str]) -> dict[str, Any]:
    links = [
        {
            "member": link.member_id,
            "name": names.get(link.member_id, ""),
            "answers": link.is_reachable,
            "sinceMs": round(link.seconds * 1000),
        }
        for link in peer.links
    ]
    return {
        "ID": peer.member.id,
        "name": peer.member.name,
        "role": _role(peer),
        "answers": peer.is_reachable,
        "lag": peer.lag,
        **present(version=peer.version, zone=peer.zone, links=links, next=peer.next, unfit=peer.unfit),
    }
