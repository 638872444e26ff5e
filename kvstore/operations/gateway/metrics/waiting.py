"""Metrics of the waiting room, in which calls take turns while the member is busy."""

from collections.abc import Iterable

from kvstore.operations.gateway.metrics.families import Metric, counters, gauge, gauges
from kvstore.rpc.server.waiting.room import WaitingRoom


def waiting_metrics(room: WaitingRoom, with_names: bool) -> Iterable[Metric]:
    source = room.overloaded_by
    yield gauges(
        "kvstore_overloaded",
        "1 if this member has been overloaded within the last 30 s. The label is the user with the most waiting calls.",
        ("user",),
        {("",): 0} if source is None else {(source.user if with_names else "",): 1},
    )
    yield gauge("kvstore_waiting_calls", "Calls that wait for their turn.", sum(len(line) for _, line in room.lines()))
    yield counters(
        "kvstore_overload_refusals_total",
        "Calls that were refused or given up before their turn. The label is empty for callers without a user.",
        ("user",),
        {(user,): room.refused[user] for user in ("", *room.refused)},
    )
