"""Tests the selection of rows by name, and the consistency of the row list."""

import pytest

from bench.rows import HEADLINES, MEASURES, PUBLISHED, STAGES, chosen
from bench.runner import CLUSTERS, schedule, wanted
from bench.turns import Ratio


def names(text: str) -> list[str]:
    return [row.name for row in chosen(text)]


def test_published_rows_are_selected_by_default() -> None:
    assert chosen("") == PUBLISHED


def test_exact_name_selects_only_that_row() -> None:
    assert names("topics-batch-1") == ["topics-batch-1"]


def test_prefix_selects_all_matching_rows() -> None:
    assert names("go-put") == ["go-put-1", "go-put-50"]
    assert names("rss-,failover") == ["failover", "rss-idle", "rss-200k"]


@pytest.mark.parametrize("text", ["nothing", "failover,nothing", "failover,"])
def test_unknown_name_is_rejected_with_the_list_of_valid_names(text: str) -> None:
    with pytest.raises(ValueError, match="go-put-50"):
        chosen(text)


def test_rows_measures_and_stages_are_consistent() -> None:
    assert len({row.name for row in PUBLISHED}) == len(PUBLISHED)
    assert {row.measure for row in PUBLISHED} == set(MEASURES)
    assert {one.stage for one in MEASURES.values()} == set(STAGES)
    assert all(MEASURES[name].prepare_peer for system, name in wanted(PUBLISHED, []) if system not in CLUSTERS)


def test_published_rows_have_an_interval_and_include_those_of_the_readme() -> None:
    stages = [STAGES[MEASURES[row.measure].stage] for row in PUBLISHED]
    assert all(Ratio.of_rounds([1.0] * stage.rounds).interval for stage in stages)
    assert chosen("readme") == HEADLINES
    assert set(HEADLINES) <= set(PUBLISHED)


def test_selected_rows_determine_which_systems_and_measures_run() -> None:
    assert wanted(chosen("rss-200k,restart-200k"), ["plain"]) == {("etcd", "filled"), ("plain", "filled")}
    assert {system for system, _ in wanted(chosen("topics-group"), ["plain", "compiled"])} == {
        "nats",
        "plain",
        "compiled",
    }
    assert wanted(chosen("topics-batch-1"), ["plain"]) == {("plain", "topics-batch-1")}


def test_every_stage_is_measured_before_the_next_round_begins() -> None:
    turns = [("small", 0), ("failover", 0), ("small", 1), ("failover", 1), ("small", 2)]
    assert [turn for turn in schedule(STAGES) if turn in turns] == turns
