"""`kvctl time`: cluster time and clock skew."""

from typing import Annotated

import typer

from kvstore.client.errors import Unimplemented
from kvstore.client.types import ClusterTime
from kvstore.kvctl.changes import iso_time
from kvstore.kvctl.context import NoFields
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import escaped, write, write_json
from kvstore.kvctl.tables import show_table


async def time(
    context: NoFields,
    correct: Annotated[
        bool,
        typer.Option("--correct", help="Set the cluster time back or forward to the members' clocks. Requires root."),
    ] = False,
) -> None:
    """Show the cluster time and each member's clock skew, or correct a cluster time that is ahead or behind.

    Differences are relative to the time that a majority of the voters' clocks confirms. Positive means ahead.

    If the time is set back, tasks that already have a start time start early by the amount of the correction. A cron
    schedule skips the runs that it has already made early. In the history, changes that were dated in the future get
    the time of the correction.

    If the time is set forward, the skipped time counts as passed: keys and idempotency keys expire, delayed tasks
    start, and running attempts time out.

    Examples:

    kvctl time

    kvctl time --correct
    """
    try:
        seconds_set_back = await context.client.correct_time() if correct else None
        cluster = await context.client.cluster_time()
    except Unimplemented:
        raise Failure("this server has no `kvctl time`: it is etcd") from None

    if context.is_json:
        document = _json(cluster)
        if seconds_set_back is not None:
            document["corrected_seconds"] = seconds_set_back
        write_json(document)
        return

    if seconds_set_back:
        direction = "back" if seconds_set_back > 0 else "forward"
        write(f"set the cluster's time {direction} by {abs(seconds_set_back):.3f}s")
    elif correct:
        write("the cluster's time is not ahead")
    write(f"cluster time: {iso_time(cluster.time_ns)}, {_difference(cluster.ahead)}")
    if not cluster.is_agreed:
        write("no majority of the voters agrees on the time")
    rows = [(f"{clock.member.id:x}", escaped(clock.member.name), _difference(clock.skew)) for clock in cluster.clocks]
    if context.is_for_people:
        show_table(context, ("ID", "NAME", "SKEW"), rows)
    else:
        for row in rows:
            write(", ".join(row))


def _difference(seconds: float | None) -> str:
    if seconds is None:
        return "unknown"
    return f"{seconds:+z.3f}s"


def _json(cluster: ClusterTime) -> dict[str, object]:
    clocks = [
        {"ID": clock.member.id, "name": clock.member.name, "skew_seconds": clock.skew} for clock in cluster.clocks
    ]
    return {
        "time": iso_time(cluster.time_ns),
        "ahead_seconds": cluster.ahead,
        "agreed": cluster.is_agreed,
        "clocks": clocks,
    }
