"""Tests the figures and the HTML page of a report, with example runs."""

from html.parser import HTMLParser
from typing import Any
from xml.dom.minidom import parseString

import pytest

from tests.jepsen.page import page, picture
from tests.jepsen.record import Call
from tests.jepsen.report import by_class, longest_gap, quantiles, unavailability
from tests.jepsen.verdicts import LATE_SECONDS, RESUMED_SECONDS, Verdict, availability_verdict

SECOND = 10**9
VOID = {"meta", "rect", "path", "polyline", "i"}


def write(at: float, took: float = 0.01, **more: Any) -> Call:
    """Build an acknowledged write that returned `at` seconds into a run that started at second 100."""
    returned = int((100 + at) * SECOND)
    call = Call(1, "write", "k", "1", int(returned - took * SECOND), "ok", member="m1", **more)
    call.returned = call.noticed = returned
    return call


def fault(name: str, began: float, ended: float) -> dict[str, Any]:
    return {"name": name, "what": "m1>m2", "began": began, "ended": ended, "beside": "", "unavailable": 0.0}


def test_quantiles_reports_count_p50_p99_and_max() -> None:
    assert quantiles([]) == {"count": 0}
    assert quantiles([3.0]) == {"count": 1, "p50": 3.0, "p99": 3.0, "max": 3.0}
    assert quantiles(map(float, range(200, 0, -1))) == {"count": 200, "p50": 100.0, "p99": 198.0, "max": 200.0}


def test_longest_gap_is_measured_within_the_given_interval() -> None:
    assert longest_gap([], 1.0, 4.0) == 3.0
    assert longest_gap([0.0, 1.5, 3.9, 9.0], 1.0, 4.0) == pytest.approx(2.4)


def test_outage_of_a_fault_ends_at_the_next_fault_or_the_end_of_the_run() -> None:
    writes = [write(at / 10) for at in range(100) if not 32 < at < 70]  # no writes from 3.2 s to 7.0 s
    faults = [fault("first", 1.0, 2.0), fault("second", 3.0, 5.0), fault("last", 8.0, 9.0)]
    unavailability(writes, faults, 100 * SECOND, 110 * SECOND)
    assert [one["unavailable"] for one in faults] == pytest.approx([0.1, 3.8, 0.1])
    assert by_class(faults)["second"]["max"] == pytest.approx(3.8)
    unavailability(writes, [], 100 * SECOND, 110 * SECOND)


class Balanced(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.text: list[str] = []

    def handle_starttag(self, tag: str, attrs: object) -> None:
        if tag not in VOID - {"i"}:
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: object) -> None:
        pass

    def handle_endtag(self, tag: str) -> None:
        if tag not in VOID - {"i"}:
            assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.text.append(data)


def test_only_acknowledged_writes_end_an_outage() -> None:
    def done(f: str, at: float, asked: Any = None) -> Call:
        call = write(at)
        call.f = f
        call.asked = asked
        return call

    found = [write(0.5), done("stale", 1.0), done("unlock", 1.1), done("txn", 2.0, [["r", "key", None]])]
    found += [done("txn", 2.5, [["append", "key", 1]]), write(3.0)]
    faults = [fault("isolate", 0.4, 3.5)]
    unavailability(found, faults, 100 * SECOND, 104 * SECOND)
    assert faults[0]["unavailable"] == pytest.approx(2.0)


def test_availability_limit_depends_on_the_kind_of_fault() -> None:
    def after(name: str, seconds: float) -> Verdict:
        return availability_verdict([fault(name, 0.0, 5.0) | {"what": "m1", "unavailable": seconds}], 5)

    assert after("isolate", RESUMED_SECONDS - 0.1).result == "pass"
    assert "1 within 3.5s" in after("isolate", RESUMED_SECONDS - 0.1).about
    assert after("isolate", LATE_SECONDS - 0.1).result == "pass"
    assert after("isolate", LATE_SECONDS + 0.1).result == "FAIL"
    assert after("clock-speed-all", LATE_SECONDS + 0.1).result == "pass"  # slow clocks extend the limit
    assert after("kill-all", LATE_SECONDS + 0.1).result == "pass"  # no limit applies if no majority is left
    assert after("fp-stall-leader", LATE_SECONDS + 0.1).result == "FAIL"  # a stalled leader must be replaced quickly


def test_report_page_lists_failures_first_and_escapes_html() -> None:
    unknown = write(2.0, error="UNAVAILABLE: <script>alert(1)</script>")
    unknown.type = "info"
    unknown.returned = 2**62
    report = {
        "command": "make jepsen SEED=7",
        "date": "2026-01-01",
        "commit": "abc",
        "server": "kvstore",
        "options": {"workload": "register", "seed": 7, "members": 3, "clients": 2, "backend": "netns"},
        "started_ns": 100 * SECOND,
        "seconds": 10.0,
        "capabilities": {"veth": "yes"},
        "skipped": {"flaky": "no such match"},
        "verdicts": [
            {"name": "agreement", "result": "pass", "complaints": [], "about": ""},
            {"name": "linearizable", "result": "FAIL", "complaints": ["<b>stale</b> read"], "about": ""},
        ],
        "faults": [fault("kill-leader", 1.0, 3.0)],
        "leaders": [{"member": "m1", "state": "leader", "term": 4, "began": 0.0, "ended": 9.0}],
    }
    text = page(report, [write(0.5), unknown, write(9.0)])
    parser = Balanced()
    parser.feed(text)
    assert parser.open == []
    seen = " ".join(parser.text)
    assert "Not passed: linearizable" in seen
    assert seen.index("<b>stale</b> read") < seen.index("agreement")
    assert "make jepsen SEED=7" in seen
    assert "no such match" in seen
    assert "<script" not in text
    assert "http" not in text.replace("https", "http")  # the page loads no external resources
    assert parseString(picture(report, [write(0.5), unknown])).getElementsByTagName("script") == []
