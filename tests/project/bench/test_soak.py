"""Tests the verdicts and the table of the soak test."""

from typing import Any

import pytest

from bench import soak_verdict


def samples(minutes: int = 60, pruned_at: int = 15, leak: float = 0.0) -> list[dict[str, Any]]:
    """Return soak samples in which disk usage grows until history is pruned, and then oscillates.

    `leak` is the growth of memory in MiB per minute.
    """
    seen = {**dict.fromkeys(soak_verdict.RESOURCES, 10), "p99_ms": 5.0}
    return [
        {
            **seen,
            "phase": "load",
            "minute": minute,
            "first_revision": 1000 * (minute >= pruned_at),
            "renewals": minute // 10,
            "rss_mb": 200 + leak * minute,
            "disk_mb": 50 * min(minute, pruned_at) + 70 * (minute % 4),
            "shipped_mb": 100 * minute,
        }
        for minute in range(minutes)
    ]


def test_soak_distinguishes_a_memory_leak_from_normal_disk_growth() -> None:
    assert soak_verdict.has_passed(samples())
    assert "not judged: kept for three days" in soak_verdict.table(samples())
    assert soak_verdict.verdict(samples(leak=1.0), "rss_mb") == soak_verdict.GROWS
    assert not soak_verdict.has_passed(samples(leak=1.0))


def test_soak_fails_without_a_renewal_under_load() -> None:
    unrenewed = [sample | {"renewals": 0} for sample in samples()]
    assert not soak_verdict.has_passed([*unrenewed, {"phase": "after", "renewals": 1}])


@pytest.mark.parametrize("found", [[], samples(minutes=20, pruned_at=1), samples(pruned_at=30)])
def test_soak_without_a_steady_state_is_inconclusive(found: list[dict[str, Any]]) -> None:
    assert not soak_verdict.has_passed(found)
    assert soak_verdict.NOT_SHOWN in soak_verdict.table(found).splitlines()[-1]


def test_soak_reports_the_strain_of_the_samples_under_load() -> None:
    loaded = [{"phase": "load", "cpu_percent": 70 + 10 * at, "p99_ms": ms} for at, ms in enumerate((100, 2500, 50))]
    text = soak_verdict.strain([{"phase": "before", "cpu_percent": 0}, *loaded])
    assert "80 % busy" in text
    assert "0.10 s in the median, and 2.50 s at most" in text
