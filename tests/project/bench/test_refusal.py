"""Tests the runner: how the systems take turns, and that a row with errors is refused."""

import contextlib
import io
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from bench import __main__ as bench_main
from bench import report, rows, runner
from bench.builds import BUILDS
from bench.clusters import Members, NotServedError, State
from bench.measure import Effort, RefusedError, Scene, closed, seed
from bench.progress import Progress
from bench.rows import Row, Stage, chosen
from tests.project.bench.fakes import FakeMember, FakeMembers, serving

SHORT = Effort(seconds=0.05, warm_up=0.02, seed=10)


@contextlib.asynccontextmanager
async def scene(member: FakeMember) -> AsyncIterator[Scene]:
    async with serving(member) as url:
        yield Scene(cast(Members, FakeMembers(member, url)), 0, SHORT)


async def test_row_without_errors_reports_its_figures() -> None:
    async with scene(FakeMember()) as good:
        numbers = await closed(good, good.keys.put(), connections=2)
    assert numbers["rate"] == pytest.approx(numbers["done"] / numbers["seconds"])


async def test_row_is_refused_if_a_call_fails() -> None:
    member = FakeMember()
    member.fail_each = 40
    async with scene(member) as bad:
        with pytest.raises(RefusedError, match="1 x gRPC status 14"):
            await seed(bad, 50)


async def test_row_is_refused_if_an_acknowledged_put_was_not_applied() -> None:
    member = FakeMember()
    member.forget_each = 40
    async with scene(member) as bad:
        with pytest.raises(RefusedError, match="moved by 49 where 50 writes"):
            await seed(bad, 50)


async def test_turn_at_a_former_leader_is_refused() -> None:
    members = AsyncMock()
    members.state.return_value = State(1, 2, 5, term=3, raft_index=5, applied=5)
    members.settled.return_value = 1
    changed = Scene(members, 0, SHORT)
    with pytest.raises(RefusedError, match="the leader has changed"):
        await changed.check_leader()
    assert changed.leader == 1


def fake_clusters(monkeypatch: pytest.MonkeyPatch, members: dict[str, FakeMember | Exception]) -> None:
    """Replace each system's cluster with a fake member, or with an exception that is raised at startup.

    The rows are replaced by two that only put, since a fake member serves nothing else.
    """

    async def puts(scene: Scene) -> dict[str, float]:
        return await closed(scene, scene.keys.put(), connections=2)

    names = ("put-1", "put-50")
    monkeypatch.setattr(rows, "PUBLISHED", [Row(name, name, name) for name in names])
    for name in names:
        monkeypatch.setitem(rows.MEASURES, name, rows.simple(name, "small", puts))

    @contextlib.asynccontextmanager
    async def cluster(system: str, code: Path, **_: Any) -> AsyncIterator[tuple[FakeMembers, int]]:
        found = members["compiled" if (system, code) == ("kvstore", BUILDS["compiled"]) else system]
        if isinstance(found, Exception):
            raise found
        async with serving(found) as url:
            yield FakeMembers(found, url), 0

    monkeypatch.setattr(runner, "cluster", cluster)


def broken(each: int) -> FakeMember:
    member = FakeMember()
    member.fail_each = each
    return member


async def played(
    rounds: int = 1, names: str = "put-50", builds: str = "plain", turns: int = 1, **options: Any
) -> list[dict[str, Any]]:
    kept: list[dict[str, Any]] = []
    needed = runner.wanted(chosen(names), builds.split())
    stages = {"small": Stage(rounds, turns, SHORT.seconds, seeded=True)}
    await runner.Runner(SHORT, kept.extend, Progress(io.StringIO())).run(needed, stages, **options)
    return kept


@pytest.mark.slow
async def test_systems_take_turns_row_by_row_in_an_order_that_alternates(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_clusters(monkeypatch, {"etcd": FakeMember(), "kvstore": FakeMember(), "compiled": OSError("not built")})
    results = await played(2, "put-1,put-50", "plain compiled")
    assert [one["system"] for one in results if "rate" in one] == ["etcd", "plain"] * 2 + ["plain", "etcd"] * 2
    assert [one["system"] for one in results if "refused" in one] == ["compiled"] * 4


@pytest.mark.slow
async def test_round_that_runs_alone_has_the_order_of_its_number(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_clusters(monkeypatch, {"etcd": FakeMember(), "kvstore": FakeMember()})
    assert [(one["round"], one["system"]) for one in await played(first_round=1)] == [(1, "plain"), (1, "etcd")]


@pytest.mark.slow
async def test_refused_round_is_recorded_and_the_run_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_clusters(monkeypatch, {"etcd": FakeMember(), "kvstore": broken(each=SHORT.seed + 1)})
    results = await played(2, turns=2)
    assert sorted((one["system"], "refused" in one) for one in results) == [("etcd", False)] * 4 + [("plain", True)] * 2
    assert report.line(results, chosen("put-50")[0], "plain").ours.failure == "refused"


async def test_cluster_startup_failure_is_recorded_as_a_result(monkeypatch: pytest.MonkeyPatch) -> None:
    clusters = {"etcd": OSError("no such program"), "kvstore": NotServedError("--cert-file")}
    fake_clusters(monkeypatch, cast(Any, clusters))
    etcd, ours = await played()
    assert etcd["refused"] == "no such program"
    assert ours["not_served"] == "--cert-file"


@pytest.mark.slow
@pytest.mark.parametrize(("each", "code"), [(0, 0), (SHORT.seed + 1, 1)])
def test_exit_code_is_1_only_if_a_row_is_refused(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str], each: int, code: int
) -> None:
    fake_clusters(monkeypatch, {"etcd": FakeMember(), "kvstore": broken(each)})
    monkeypatch.setattr(report, "RESULTS", tmp_path)
    monkeypatch.setattr(bench_main, "QUICK", SHORT)
    monkeypatch.setattr("sys.argv", ["bench", "--row", "put-50", "--quick"])
    assert bench_main.main() == code
    printed = capsys.readouterr()
    assert ("refused" in printed.out) == bool(code)
    assert ("gRPC status 14" in printed.err) == bool(code)
    [kept] = tmp_path.glob("*.jsonl")
    assert len(report.read(kept)) == 2
