"""`kvctl time`: cluster time and clock skew."""

from typing import Annotated

import typer

from kvstore.client.errors import Unimplemented
from kvstore.client.types import ClusterTime
from kvstore.kvctl.changes import iso_time
from kvstore.kvctl.failures import Failure
from kvstore.kvctl.formats import escaped, say, write, write_json
from kvstore.kvctl.session import SimpleOrJson


async def time(
    session: SimpleOrJson,
    correct: Annotated[
        bool,
        typer.Option(
            "--correct", help="If the cluster time has run ahead, reset it to the members' clocks. Requires root."
        ),
    ] = False,
) -> None:
    """Show the cluster time and each member's clock skew, or correct a cluster time that has run ahead.

    Differences are relative to the time that a majority of the voters' clocks confirms. Positive means ahead.

    Examples:

    kvctl time

    kvctl time --correct
    """
    try:
        corrected = await session.client.correct_time() if correct else None
        found = await session.client.cluster_time()
    except Unimplemented:
        raise Failure("this member is too old for `kvctl time`: upgrade it") from None
    if corrected:
        say(f"warning: tasks that already have a start time now start {corrected:.3f}s before it")
        say("warning: a cron schedule skips the runs that it has already made early")
        say("warning: in the history, changes that were dated in the future now have the time of this correction")
    if session.is_json:
        write_json(_json(found) | ({} if corrected is None else {"corrected_seconds": corrected}))
        return
    if corrected is not None:
        write(f"set the cluster's time back by {corrected:.3f}s" if corrected else "the cluster's time is not ahead")
    write(f"cluster time: {iso_time(found.time_ns)}, {_difference(found.ahead)}")
    if not found.is_agreed:
        write("no majority of the voters agrees on the time")
    for clock in found.clocks:
        write(f"{clock.member.id:x}, {escaped(clock.member.name)}, {_difference(clock.skew)}")


def _difference(seconds: float | None) -> str:
    return "unknown" if seconds is None else f"{round(seconds, 3) or 0:+.3f}s"


def _json(found: ClusterTime) -> dict[str, object]:
    clocks = [{"ID": one.member.id, "name": one.member.name, "skew_seconds": one.skew} for one in found.clocks]
    return {"time": iso_time(found.time_ns), "ahead_seconds": found.ahead, "agreed": found.is_agreed, "clocks": clocks}
