"""The memory budget for responses: its rules, and its default."""

import resource
from pathlib import Path

import pytest

from kvstore.common.memory_budget import SMALL_BYTES, STALE_SECONDS, Backlog, Reservation, ResponseBudget
from kvstore.common.memory_limits import usable_bytes
from kvstore.errors import RESPONSE_MEMORY_FULL, KvError

MIB = 1 << 20


def test_full_budget_refuses_all_but_small_reservations() -> None:
    budget = ResponseBudget(16 * MIB)
    first = Reservation(budget)
    second = Reservation(budget)
    first.add(16 * MIB)
    second.add(SMALL_BYTES)
    with pytest.raises(KvError) as refused:
        second.add(MIB)
    assert refused.value == RESPONSE_MEMORY_FULL
    with pytest.raises(KvError, match="request fewer keys"):
        first.add(1)
    first.release()
    second.release()
    assert budget.used == 0


def test_stale_backlogs_are_dropped_only_when_their_memory_is_needed() -> None:
    now = [0.0]
    dropped = []
    budget = ResponseBudget(16 * MIB, lambda: now[0])
    for name in "ab":
        Backlog(budget, lambda name=name: dropped.append(name)).add(7 * MIB)
    assert not budget.has_room(3 * MIB)
    now[0] = STALE_SECONDS
    assert budget.has_room(2 * MIB)
    assert not budget.has_room(17 * MIB)
    assert not dropped
    assert budget.has_room(3 * MIB)
    assert dropped == ["a"]


def test_above_the_ceiling_even_new_backlogs_are_dropped() -> None:
    budget = ResponseBudget(16 * MIB, lambda: 0.0)
    for _ in range(100):
        Backlog(budget, lambda: None).add(MIB)
        budget.enforce_ceiling()
    assert (budget.used, budget.dropped) == (24 * MIB, 76)


@pytest.mark.parametrize(
    "files",
    [
        {"proc/self/cgroup": "0::/", "sys/fs/cgroup/memory.max": f"{MIB}\n"},
        {"proc/self/cgroup": "0::/a/b", "sys/fs/cgroup/a/b/memory.max": "max", "sys/fs/cgroup/a/memory.max": f"{MIB}"},
        {"proc/self/cgroup": "3:cpu:/x\n2:memory:/x", "sys/fs/cgroup/memory/memory.limit_in_bytes": f"{MIB}"},
    ],
)
def test_usable_memory_is_read_from_the_cgroup_limit(tmp_path: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert usable_bytes(tmp_path) == MIB


def test_default_budget_is_derived_from_the_process_resource_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (128 * MIB, resource.RLIM_INFINITY))
    assert ResponseBudget().limit == 32 * MIB
