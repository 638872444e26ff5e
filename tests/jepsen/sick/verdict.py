"""The verdict `availability` for every client, and the lines that show how the clients have fared."""

from collections import defaultdict

from tests.jepsen.sick.probes import Experience
from tests.jepsen.verdicts import Verdict, verdict_of

PAUSE_SECONDS_MAX = 5.0
STARVED_PAUSE_SECONDS_MAX = 10.0  # with 2 % of a core, a member is slow even to notice that and to refuse its clients


def availability(by_fault: dict[str, list[Experience]]) -> Verdict:
    complaints = [] if by_fault else ["no client was measured"]
    for fault, clients in by_fault.items():
        pause_max = STARVED_PAUSE_SECONDS_MAX if fault.startswith("throttled-cpu") else PAUSE_SECONDS_MAX
        for client in clients:
            if client.pause > pause_max:
                complaints.append(f"{fault}: {client.name} paused for {client.pause:.1f} s")
            if client.has_lost_lock:
                complaints.append(f"{fault}: {client.name} lost its lock")
    longest = max((client.pause for clients in by_fault.values() for client in clients), default=0)
    return verdict_of("availability", lambda: complaints, f"every client in {len(by_fault)} faults: max={longest:.1f}s")


def describe(clients: list[Experience], without: tuple[str, ...] = ()) -> str:
    """Return the longest pause and the highest mean latency of each kind of client, and what has failed."""
    by_kind = defaultdict(list)
    for client in clients:
        by_kind[client.name.partition(".")[0]].append(client)
    parts = []
    for kind, same in by_kind.items():
        if kind not in without:
            pause = max(client.pause for client in same)
            latency = max(float("inf") if client.latency is None else client.latency for client in same)
            parts.append(f"{kind} {pause:.1f}s/{1000 * latency:.0f}ms")
    failed = sum(client.failed for client in clients)
    lost = sum(client.has_lost_lock for client in clients)
    return f"{', '.join(parts)}; {failed} calls failed, {lost} locks lost"
