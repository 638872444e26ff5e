"""Tests that every test belongs to CI or to a job, and that the manual's tables follow from the records."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.jepsen import engine, probe
from tests.support.builds import ROOT
from tools.evidence import tables
from tools.evidence.job import planned_minutes
from tools.evidence.jobs import APART, JOBS, OTHER_JOBS, RELEASE_JOBS
from tools.evidence.outside_ci import left_by_ci
from tools.evidence.records import FOLDER, PASSED, Record, elapsed_seconds, read
from tools.evidence.rows import counts
from tools.pages import filled

pytestmark = pytest.mark.slow

CI_TIERS = {"test": "not slow and not long", "test-slow": "slow and not long"}
ALL_KINDS = """
import pytest
slow, long = pytest.mark.slow, pytest.mark.long
@pytest.mark.parametrize("case", [pytest.param(0, marks=marks) for marks in ([], [slow], [long], [slow, long])])
def test_it(case): pass
"""
COLLECT = "import pytest\nfor words in {}: pytest.main(['--co', '-q', '-Wignore', '-ptests.support.tiers', *words])"


def test_ci_and_the_parts_of_a_job_run_each_kind_of_test_exactly_once(tmp_path):
    for target, markers in CI_TIERS.items():
        assert re.search(rf'^{target}:.*\n.* -m "{markers}" ', (ROOT / "Makefile").read_text(), re.MULTILINE)
    in_ci = """\nmake test\nmake test-slow ARGS="$(sed -n 's/^tests/--ignore=&/p' .ci/before-release | xargs)"\n"""
    assert in_ci in (ROOT / ".ci/run").read_text()

    names = ["left/test_a.py", "leftover/test_b.py", "e2e/test_c.py", "e2e/test_d.py"]
    files = {f"tests/{name}": ALL_KINDS for name in names}
    files |= {"pytest.ini": "", ".ci/before-release": "# Comment\ntests/left\ntests/e2e/test_c.py\n"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    selections = [
        ["-m", CI_TIERS["test"]],
        ["-m", CI_TIERS["test-slow"], *(f"--ignore={path}" for path in left_by_ci(tmp_path))],
        *(["-ptools.evidence.outside_ci", f"--part={number}/2"] for number in (1, 2)),
    ]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-c", COLLECT.format(selections)]
    output = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)
    collected = [line for line in output.splitlines() if "::test_it" in line]
    assert len(collected) == len(set(collected)) == 4 * len(names), output


def test_every_test_file_is_in_all_parts_of_one_job():
    def files_below(paths):
        assert all((ROOT / path).exists() for path in paths)
        prefixes = tuple(f"{Path(path)}/" for path in paths)
        return {file for file in parts if f"{file}/".startswith(prefixes)}

    parts = {str(path.relative_to(ROOT)): [] for path in ROOT.glob("tests/**/test_*.py")}
    for job in RELEASE_JOBS:
        if job.is_named("tests"):
            assert set(re.findall(r"--deselect=(\S+)", job.command)) <= set(APART)
            given = [word for word in shlex.split(job.command) if word.startswith("tests/")]
            for file in files_below(given) - files_below(re.findall(r"--ignore=(\S+)", job.command)):
                parts[file] += re.findall(r"--part=(\S+)", job.command) or ["1/1"]
    for file, its in parts.items():
        assert its, file
        assert its == [f"{number + 1}/{len(its)}" for number in range(len(its))], file


@pytest.mark.parametrize("test", APART)
def test_deselected_test_has_a_job_of_its_own(test):
    file, function = test.split("::")
    assert (ROOT / file).read_text().count(f"def {function}") == 1
    assert sum(test in job.command for job in RELEASE_JOBS if not job.is_named("tests")) == 1


def test_each_name_selects_one_job_and_each_table_has_jobs():
    assert all(sum(other.is_named(job.name) for other in JOBS) == 1 for job in JOBS)
    assert all(any(job.is_named(table.jobs) for job in JOBS) for table in tables.TABLES)


def test_jobs_of_a_release_take_at_most_five_hours_on_two_cores():
    assert planned_minutes(RELEASE_JOBS, slots=3) <= 5 * 60


def test_only_the_other_jobs_name_the_code_that_they_exercise():
    assert [job for job in JOBS if job.exercises] == OTHER_JOBS


def test_each_record_belongs_to_a_job():
    assert read(FOLDER).keys() <= {job.name for job in JOBS}


def test_matrix_needs_an_engine_and_builds_its_own_base_image(tmp_path, monkeypatch):
    programs = {"docker": "docker"}
    monkeypatch.setattr("shutil.which", programs.get)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr(engine, "_refusal", lambda _: "Cannot connect to the Docker daemon")
    monkeypatch.setattr(engine, "STATE", tmp_path)
    monkeypatch.setattr(probe, "probe", lambda: dict.fromkeys(probe.NETNS, "") | {"docker engine": engine.lacking()})
    job = next(job for job in JOBS if job.is_named("matrix"))
    assert "no dockerd" in job.missing()["docker engine"]
    programs["dockerd"] = "dockerd"
    assert not job.missing()
    assert job.setup in engine.lacking()


def test_each_table_has_its_place_in_the_manual():
    places = [(table.page, table.place) for table in tables.TABLES if table.page != tables.DETAILS]
    for page, place in [*places, (tables.TESTING, "results")]:
        assert "new figures" in filled(ROOT / page, place, "new figures")


def record(job, table, *cells, release="0.1.0"):
    figures = [{"table": table, "labels": [], "cells": cells}]
    return Record(job, release, "code", "a machine", "now", None, PASSED, figures=figures)


def test_elapsed_time_counts_neither_pauses_nor_overlaps():
    spans = [("20270102T090000", 60), ("20270101T235900", 600), ("20270102T000000", 60), ("20270102T000800", 120)]
    assert elapsed_seconds(Record("job", "", "", "", began, None, seconds=seconds) for began, seconds in spans) == 720


def test_counts_of_the_jobs_are_added():
    assert counts("t", "run | passed", [record("a", "t", 10, 8), record("b", "t", 10, 9)]).endswith("\n| 20 | 17 |")


def test_name_of_a_failure_is_no_figure_for_a_table():
    failure = Record("soak", "0.1.0", "code", "a machine", "now", None, figures=[{"failures": ["memory"]}])
    assert tables.run_of("soak", {"soak": failure}) == []


def test_table_stays_until_all_its_jobs_have_figures_of_one_release(tmp_path, monkeypatch):
    monkeypatch.setattr(tables, "ROOT", tmp_path)
    page = tmp_path / tables.SIMULATION
    page.parent.mkdir(parents=True)
    page.write_text("<!-- mutants -->\nnone\n<!-- /mutants -->\n")
    names = [job.name for job in JOBS if job.is_named("mutants")]
    records = {}
    for release, count in ("0.1.0", 2), ("0.2.0", 3):
        before = page.read_text()
        for name in names:
            assert page.read_text() == before
            records[name] = record(name, "mutants", count, 1, release=release)
            tables.publish(records)
        assert f"| {count * len(names)} | {len(names)} |\n\nMeasured on release {release}," in page.read_text()
