"""Tests the selection of rows by name, and the consistency of the row list."""

import pytest

from bench.rows import HEADLINES, MEASURES, PUBLISHED, ROWS, STAGES, chosen
from bench.runner import CLUSTERS, schedule, wanted
from bench.turns import Ratio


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
    assert all(MEASURES[name].prepare_peer for system, name in wanted(ROWS, []) if system not in CLUSTERS)


def test_published_rows_have_an_interval_and_include_those_of_the_readme() -> None:
    stages = [STAGES[MEASURES[row.measure].stage] for row in PUBLISHED]
    assert all(Ratio.of_rounds([1.0] * stage.rounds).interval for stage in stages)
    assert chosen("readme") == HEADLINES
    assert set(HEADLINES) <= set(PUBLISHED)


def test_selected_rows_determine_which_systems_and_measures_run() -> None:
    assert wanted(chosen("cpu-put-1000,put-1000"), ["plain"]) == {("etcd", "put-1000"), ("plain", "put-1000")}
    assert {system for system, _ in wanted(chosen("topics-group"), ["plain", "compiled"])} == {
        "nats",
        "plain",
        "compiled",
    }
    assert wanted(chosen("expiry"), ["plain"]) == {("plain", "expiry")}


def test_every_stage_is_measured_before_the_next_round_begins() -> None:
    turns = [("small", 0), ("million", 0), ("small", 1), ("failover", 1), ("small", 2)]
    assert [turn for turn in schedule(STAGES) if turn in turns] == turns
    assert ("million", 1) not in schedule(STAGES)
