"""Checks that the compatibility page matches running members, and that its explanations are accurate."""

import re
from collections.abc import Mapping
from dataclasses import replace

import pytest

from kvstore.settings.config import resolve
from kvstore.settings.flags import SETTINGS
from tests.compat.conformance import compatibility_words as words
from tests.compat.conformance.compatibility import COMMAND, FILE, Row, ask, document, flag_of, names, settings
from tests.compat.conformance.surface.table import Name, merge

Found = tuple[Mapping[str, list[Row]], set[str]]


@pytest.fixture(scope="module")
def found() -> Found:
    return ask()


@pytest.mark.slow
def test_compatibility_page_matches_running_members(found: Found) -> None:
    assert FILE.read_text() == document(found[0]), f"run `{COMMAND}`, and look at what has changed"


@pytest.mark.slow
def test_every_explanation_is_used(found: Found) -> None:
    rows = [row for table in found[0].values() for row in table]
    differing = {row.name for row in rows if row.status == "differs"}
    different = words.DIFFERENT_RPCS | words.DIFFERENT_SETTINGS | words.DIFFERENT_METRICS
    missing = [row.name for row in rows if row.status not in ("same", "differs")]
    patterns = words.UNSERVED_SETTINGS | words.ABSENT_METRICS
    assert [name for name in different if name not in differing] == []
    assert [one for one in patterns if not any(re.fullmatch(one, name) for name in missing)] == []


@pytest.mark.slow
def test_explanations_cite_only_existing_metrics_and_flags(found: Found) -> None:
    tables, metrics = found
    said = " ".join(row.words for rows in tables.values() for row in rows)
    assert set(re.findall(r"(?:etcd|grpc|kvstore)_\w+", said)) <= metrics
    assert set(re.findall(r"--([\w-]+)", said)) <= SETTINGS.keys()


def test_settings_marked_same_have_etcds_default() -> None:
    same = {row.name for row in settings() if row.status == "same"}
    addresses = {"advertise-client-urls": "http://localhost:2379"}  # required whenever the listen URLs are given
    ours = resolve(addresses, {})
    other = [
        f"--{one.name}: {one.default}"
        for one in names("flag")
        if one.name in same and one.default
        if replace(resolve(addresses | {one.name: one.default}, {}), initial_cluster_given=False) != ours
    ]
    assert other == [], "of etcd"


def test_etcds_duration_keys_are_parsed_as_durations() -> None:
    settings = {one.name: SETTINGS[flag_of(one.name)] for one in names("key") if one.type == "duration"}
    assert [key for key, setting in settings.items() if setting.accepts is None and setting.kind != "duration"] == []


def test_merging_a_release_updates_the_table_of_names() -> None:
    old = [Name("flag", "gone", "int", "1", "3.9"), Name("flag", "kept", "int", "1", "3.9 3.10")]
    new = [Name("flag", "kept", "text", "2", "3.11"), Name("flag", "new", "int", "", "3.11")]
    assert merge(old, new, "3.11") == [
        Name("flag", "gone", "int", "1", "3.9"),
        Name("flag", "kept", "text", "2", "3.9 3.10 3.11"),
        Name("flag", "new", "int", "", "3.11"),
    ]
    assert merge(old, [replace(new[0], releases="3.9")], "3.9") == [old[1]]
