"""`kvctl top`: who loads the cluster."""

import sys
from collections import defaultdict
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvstore.common.sizes import shown_bytes
from kvstore.kvctl.commands.peers import CLEAR
from kvstore.kvctl.context import NoFields
from kvstore.kvctl.formats import escaped, flush, say, write, write_json
from kvstore.kvctl.tables import show_table

if TYPE_CHECKING:
    from kvstore.pb.peer_pb2 import Load

TITLES: Final = ("USER", "ADDRESS", "METHOD", "REQ/S", "IN/S", "OUT/S", "TIME", "WATCHES", "KEY")
RESPONSE_SECONDS: Final = 4.0  # how long the queried member may wait for the others


async def top(
    context: NoFields,
    limit: Annotated[int, typer.Option("--limit", min=1, help="The number of rows in each table.")] = 5,
    watch: Annotated[bool, typer.Option("--watch", help="Measure again until Ctrl-C.")] = False,
) -> None:
    """Show the busiest users, clients, methods and keys of all members, and the open watches. Requires root.

    It measures for two seconds, and ranks by the share of requests, bytes and time. TIME is the mean response time.

    Examples:

    kvctl top --limit 3
    """
    from kvstore.pb.peer_pb2 import TopRequest

    timeout = RESPONSE_SECONDS + context.settings.command_timeout
    while True:
        members = (await context.client._calls.long_poll(lambda e: e.peers.Top, TopRequest(), timeout)).members
        tables = rankings([load for member in members for load in member.loads], limit)
        missing = {one.member.name or f"{one.member.ID:x}": one.error for one in members if one.error}
        if context.is_json:
            write_json({**tables, "missing": missing})
        elif context.is_for_people:
            write(CLEAR if watch and sys.stdout.isatty() else "", f"Members: {len(members) - len(missing)}")
            for name in filter(tables.get, tables):
                write("\n", name.capitalize())
                show_table(context, TITLES, map(_cells, tables[name]), optional=TITLES)
        else:
            context.show(None, *[escaped(", ".join([name, *_cells(row)])) for name in tables for row in tables[name]])
        flush()
        for name, error in missing.items():
            say(escaped(f"Warning: the load of member {name} is missing: {error}"))
        if not watch:
            return


def rankings(loads: list[Load], limit: int) -> dict[str, list[dict[str, Any]]]:
    """Return the rows of each table. A client is a user on a host, since a program may connect for each request."""
    requests = sum(load.requests for load in loads) or 1
    size = sum(load.received_bytes + load.sent_bytes for load in loads) or 1
    seconds = sum(load.seconds for load in loads) or 1

    def share(load: Load) -> float:
        return load.requests / requests + (load.received_bytes + load.sent_bytes) / size + load.seconds / seconds

    def ranked(group_of: Callable[[Load], Hashable], weight: Callable[[Load], float]) -> list[dict[str, Any]]:
        groups = defaultdict(list)
        for load in filter(group_of, loads):
            groups[group_of(load)].append(load)
        heaviest = sorted(groups.values(), key=lambda group: -sum(map(weight, group)))
        return [_total(group, weight) for group in heaviest[:limit] if any(map(weight, group))]

    return {
        "users": ranked(lambda load: load.user, share),
        "clients": ranked(lambda load: (load.user, _host(load)), share),
        "methods": ranked(lambda load: load.method, share),
        "keys": ranked(lambda load: load.key, share),
        "watches": ranked(lambda one: "/Watch" in one.method and (one.user, _host(one)), lambda load: load.watches),
    }


def _total(group: list[Load], weight: Callable[[Load], float]) -> dict[str, Any]:
    """Add up a group, and describe it by what has more than half of its weight."""

    def majority(text_of: Callable[[Load], str]) -> str:
        weights: dict[str, float] = defaultdict(float)
        for load in group:
            weights[text_of(load)] += weight(load)
        heaviest = max(weights, key=weights.__getitem__)
        return heaviest if 2 * weights[heaviest] > sum(weights.values()) else ""

    numbers = ("requests", "received_bytes", "sent_bytes", "seconds", "watches")
    return {
        "user": majority(lambda load: load.user),
        "address": majority(lambda load: load.address) or majority(_host),
        "method": majority(lambda load: load.method),
        "key": majority(lambda load: load.key) or majority(_folder),
        **{name: sum(getattr(load, name) for load in group) for name in numbers},
    }


def _host(load: Load) -> str:
    return load.address.rpartition(":")[0]


def _folder(load: Load) -> str:
    """Return `jobs/*` for the key `jobs/17`, so that a flood of distinct keys has a name."""
    return load.key.rpartition("/")[0] + "/*" if "/" in load.key and not load.key.startswith("[") else ""


def _cells(row: dict[str, Any]) -> list[str]:
    method = row["method"].rpartition(".")[2]
    sizes = [shown_bytes(round(row[name])) for name in ("received_bytes", "sent_bytes")]
    time = f"{1000 * row['seconds'] / row['requests']:.1f} ms" if row["requests"] and row["seconds"] else ""
    watches = f"{row['watches']:.0f}" if row["watches"] else ""
    return [row["user"], row["address"], method, f"{row['requests']:.1f}", *sizes, time, watches, row["key"]]
