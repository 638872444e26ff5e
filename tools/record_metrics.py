"""Write the table of docs/reference/metrics.md from a running member: `python -m tools.record_metrics`."""

from pathlib import Path
from typing import Final
from unittest.mock import patch
from urllib.request import urlopen

from kvstore.client import SyncClient
from kvstore.embedded import Member
from kvstore.operations.gateway.metrics import Metrics, Scrape
from kvstore.operations.gateway.metrics.families import Metric
from tools.pages import filled

PAGE: Final = Path(__file__).parents[1] / "docs/reference/metrics.md"


def families() -> list[Metric]:
    """Collect the metrics inside the member, because the text of /metrics omits the labels of empty ones."""
    found: list[Metric] = []

    async def collect(metrics: Metrics, scrape: Scrape) -> bytes:
        found.extend(metrics.collect(scrape))
        return b""

    with (
        patch.object(Metrics, "exposition", collect),
        Member(metrics="extensive") as member,
        SyncClient(member.address) as client,
    ):
        client.put("key", "value")  # the histogram of RPC durations exists only after a call
        urlopen(f"http://{member.address}/metrics").close()
    return found


def row(family: Metric) -> str:
    labels = ", ".join(f"`{label}`" for label in sorted(family.labels))
    return f"| `{family.name}` | {family.kind} | {labels} | {family.help_text} |"


def page() -> str:
    """Return the page with a regenerated table."""
    rows = ["| Metric | Type | Labels | Description |", "|---|---|---|---|", *sorted(map(row, families()))]
    return filled(PAGE, "metrics", "\n".join(["", *rows, ""]))


if __name__ == "__main__":
    PAGE.write_text(page())
