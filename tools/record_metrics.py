"""Write the table of docs/reference/metrics.md from a running member: `python -m tools.record_metrics`."""

from collections.abc import Iterable
from pathlib import Path
from typing import Final
from unittest.mock import patch
from urllib.request import urlopen

from prometheus_client.metrics_core import Metric

from kvstore.client import SyncClient
from kvstore.embedded import Member
from kvstore.operations.gateway.metrics import Metrics
from kvstore.operations.gateway.metrics.cluster import snapshot_metrics
from kvstore.store.membership.peers import Peers
from tools.pages import filled

PAGE: Final = Path(__file__).parents[1] / "docs/reference/metrics.md"


def families() -> list[Metric]:
    """Collect the metrics inside the member, because the text of /metrics omits the labels of empty ones."""
    found: list[Metric] = []

    def with_transfers(peers: Peers) -> Iterable[Metric]:
        for direction in ("send", "receive"):  # the snapshot counters have labels only after a transfer
            with peers.traffic.transfer(direction, peer=1):
                pass
        return snapshot_metrics(peers)

    async def collect(metrics: Metrics, *_: object) -> bytes:
        found.extend(metrics._registry.collect())
        return b""

    with (
        patch.object(Metrics, "exposition", collect),
        patch("kvstore.member.http.snapshot_metrics", with_transfers),
        Member(metrics="extensive") as member,
        SyncClient(member.address) as client,
    ):
        client.put("key", "value")  # the histogram of RPC durations exists only after a call
        urlopen(f"http://{member.address}/metrics").close()
    return found


def row(family: Metric) -> str:
    name = f"{family.name}_total" if family.type == "counter" else family.name
    kind = "counter" if family.type == "unknown" else family.type  # see `short_counter` in metrics/families.py
    labels = {
        *getattr(family, "_labelnames", ()),
        *[label for sample in family.samples for label in sample.labels if label != "le"],
    }
    return f"| `{name}` | {kind} | {', '.join(f'`{label}`' for label in sorted(labels))} | {family.documentation} |"


def page() -> str:
    """Return the page with a regenerated table."""
    rows = ["| Metric | Type | Labels | Description |", "|---|---|---|---|", *sorted(map(row, families()))]
    return filled(PAGE, "metrics", "\n".join(["", *rows, ""]))


if __name__ == "__main__":
    PAGE.write_text(page())
