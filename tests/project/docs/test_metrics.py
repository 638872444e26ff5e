"""docs/reference/metrics.md lists exactly the metrics that a member exposes."""

import re
from urllib.request import urlopen

from kvstore.client import SyncClient
from kvstore.embedded import Member
from tools.record_metrics import PAGE, page


def test_metrics_page_is_up_to_date() -> None:
    assert PAGE.read_text() == page(), "run `python -m tools.record_metrics`"


def test_metrics_page_matches_the_names_and_types_of_a_scrape() -> None:
    with Member(metrics="extensive") as member, SyncClient(member.address) as client:
        client.put("key", "value")
        with urlopen(f"http://{member.address}/metrics") as response:
            scraped = re.findall(r"^# TYPE (\w+) (\w+)$", response.read().decode(), re.MULTILINE)
    assert sorted(re.findall(r"^\| `(\w+)` \| (\w+) \|", PAGE.read_text(), re.MULTILINE)) == sorted(scraped)
