"""Tests the selection of rows by name, and the consistency of the row list."""

import pytest

from bench.rows import MEASURES, PUBLISHED, ROWS, STAGES, chosen
from bench.runner import schedule, wanted


def names(text: str) -> list[str]:
    return [row.name for row in chosen(text)]


def test_published_rows_are_selected_by_default() -> None:
    assert chosen("") == PUBLISHED


def test_exact_name_selects_only_that_row() -> None:
    assert names("put-1") == ["put-1"]


def test_prefix_selects_all_matching_rows() -> None:
    assert names("get-lin") == ["get-lin-50", "get-lin-1000"]
    assert names("tls-,put-50") == ["put-50", "tls-put-50", "tls-get-50"]


@pytest.mark.parametrize("text", ["nothing", "put-1,nothing", "put-1,"])
def test_unknown_name_is_rejected_with_the_list_of_valid_names(text: str) -> None:
    with pytest.raises(ValueError, match="put-1000"):
        chosen(text)


def test_rows_measures_and_stages_are_consistent() -> None:
    assert len({row.name for row in ROWS}) == len(ROWS)
    assert {row.measure for row in ROWS} == set(MEASURES)
    assert {one.stage for one in MEASURES.values()} == set(STAGES)
    assert all(not stage.first or MEASURES[stage.first].stage == name for name, stage in STAGES.items())
    for row in ROWS:
        if row.must is not None and row.aim is not None:
            assert row.aim < row.must if row.lower else row.aim > row.must


def test_selected_rows_determine_which_systems_and_measures_run() -> None:
    assert wanted(chosen("cpu-put-1000,put-1000"), ["plain"]) == {("etcd", "put-1000"), ("plain", "put-1000")}
    assert {system for system, _ in wanted(chosen("topics-group"), ["plain", "compiled"])} == {
        "nats",
        "plain",
        "compiled",
    }
    assert wanted(chosen("expiry"), ["plain"]) == {("plain", "expiry")}


def test_main_stages_come_first_and_every_stage_is_measured_before_the_remaining_rounds() -> None:
    turns = [("go", 0), ("topics", 0), ("go", 2), ("topics", 2), ("small", 0), ("tasks", 0), ("go", 3), ("small", 1)]
    assert [turn for turn in schedule(None) if turn in turns] == turns
    assert ("tasks", 1) not in schedule(None)
    assert ("tasks", 1) in schedule(2)
