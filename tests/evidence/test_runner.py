"""Tests the runner of `make evidence` with small jobs, in a checkout that has one file."""

import shutil
import signal
import subprocess
import sys

import psutil
import pytest

from tests.evidence import cli
from tests.evidence.job import Job
from tests.evidence.records import Records, code_hash
from tests.support.builds import ROOT
from tests.support.processes import has_exited
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

PROGRAM = """
import signal, sys
from pathlib import Path
from tests.evidence import cli, runner
from tests.evidence.job import Job
signal.signal(signal.SIGTERM, signal.default_int_handler)
runner.GRACE_SECONDS = {grace}
root = Path(sys.argv[1])
cli.main([], {jobs}, root, root / "records", print)
"""


@pytest.fixture
def root(tmp_path):
    (tmp_path / "checkout/kvstore").mkdir(parents=True)
    (tmp_path / "checkout/kvstore/version.py").write_text("1.0.dev0")
    return tmp_path / "checkout"


def evidence(root, jobs, *arguments):
    return cli.main(list(arguments), jobs, root, root / "records", print)


def attempts(root):
    return Records(root / "records").all()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_killed_run_leaves_no_process_and_resumes_in_another_checkout(root, number):
    # This server is an orphan with a session of its own, and ignores SIGINT.
    server = "(setsid sh -c 'echo $$ >new; mv new pid; exec sleep 600' &)"
    jobs = [
        Job("first", 1, "true", is_alone=True),
        Job("second", 1, f"test -e go || {{ {server}; sleep 600; }} # {{seed}}", is_alone=True),
    ]
    with subprocess.Popen([sys.executable, "-c", PROGRAM.format(jobs=jobs, grace=0), root], cwd=ROOT) as runner:
        try:
            wait_for((root / "pid").exists, "the server runs", 120)
            processes = psutil.Process(runner.pid).children(recursive=True)
        finally:
            runner.send_signal(number)
    assert int((root / "pid").read_text()) in [process.pid for process in processes]
    wait_for(lambda: all(has_exited(process.pid) for process in processes), "all processes have exited", 120)
    assert evidence(root, jobs, "--check") == 1

    other = shutil.copytree(root, root.with_name("other"), ignore=shutil.ignore_patterns("build"))
    (other / "go").touch()
    assert evidence(other, jobs) == 0
    first, stopped, resumed = attempts(other)
    assert [first.result, stopped.result, resumed.result] == ["passed", "interrupted", "passed"]
    assert stopped.seed == resumed.seed is not None
    assert str(root.parent) not in (other / "records/second.jsonl").read_text()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_interruption_does_not_hide_a_failure(root, number):
    # Like the simulator, this job reports while it cleans up. Its last line is cut off.
    report = r"""report() { printf '{"failures": ["seed 7"]}\n{"se' >$EVIDENCE_FIGURES; exit; }"""
    search = "trap report INT; touch began; until test -e go; do sleep 0.05 || true; done"
    jobs = [Job("search", 1, f"{report}; {search}")]
    with subprocess.Popen([sys.executable, "-c", PROGRAM.format(jobs=jobs, grace=120), root], cwd=ROOT) as runner:
        try:
            wait_for((root / "began").exists, "the job runs", 120)
        finally:
            runner.send_signal(number)
    if number == signal.SIGKILL:
        evidence(root, [])
    [failure] = attempts(root)
    assert (failure.result, failure.failures) == ("failed", ["seed 7"])

    (root / "go").touch()
    assert evidence(root, jobs) == 1
    (root / "records/failures.toml").write_text(f'accepted."{failure.id}" = "It is rare."')
    assert evidence(root, jobs, "--check") == 1  # the rest of the job has yet to run
    assert evidence(root, jobs) == 0


def test_failure_is_recorded_before_its_job_ends(root):
    jobs = [Job("search", 1, """echo '{"failures": ["seed 7"]}' >$EVIDENCE_FIGURES; test -e go || sleep 600""")]
    with subprocess.Popen([sys.executable, "-c", PROGRAM.format(jobs=jobs, grace=0), root], cwd=ROOT) as runner:
        try:
            wait_for(lambda: any(attempt.failures for attempt in attempts(root)), "the failure is recorded", 120)
        finally:
            runner.kill()
    other = shutil.copytree(root, root.with_name("other"), ignore=shutil.ignore_patterns("build"))
    assert evidence(other, jobs, "--list") == 0
    assert evidence(other, [Job("search", 1, "true")], "--again") == 1
    assert [attempt.result for attempt in attempts(other)] == ["failed", "passed"]


def test_job_fails_with_any_command_of_its_pipe(root):
    assert evidence(root, [Job("pipe", 1, "false | cat")]) == 1


@pytest.mark.parametrize(("name", "text"), [("sim.jsonl", '{"job": "si'), ("failures.toml", "sim@1 = 2")])
def test_corrupt_record_is_named(root, name, text):
    (root / "records").mkdir()
    (root / "records" / name).write_text(text)
    with pytest.raises(SystemExit, match=f"{name}.*line 1"):
        evidence(root, [], "--check")


def test_neither_a_later_pass_nor_new_code_hides_a_failure(root, capsys):
    jobs = [Job("planted", 1, "test -e fixed")]
    assert evidence(root, jobs) == 1
    (root / "fixed").touch()
    assert evidence(root, jobs) == 1
    [failure] = attempts(root)
    assert evidence(root, jobs, "--again") == 1
    (root / "kvstore/fix.py").touch()
    assert evidence(root, jobs) == 1
    assert [attempt.result for attempt in attempts(root)] == ["failed", "passed", "passed"]
    assert evidence(root, jobs, "--check") == evidence(root, [], "--check") == 1

    (root / "records/failures.toml").write_text(f'resolved."{failure.id}" = "A file was missing."')
    capsys.readouterr()
    assert evidence(root, jobs, "--check") == 0
    assert f"failed: {failure.id}" in capsys.readouterr().out


def test_earlier_pass_does_not_count_after_a_failure(root):
    jobs = [Job("flaky", 1, "test ! -e fault")]
    assert evidence(root, jobs) == 0
    (root / "fault").touch()
    assert evidence(root, jobs, "--again") == 1
    (root / "records/failures.toml").write_text(f'resolved."{attempts(root)[-1].id}" = "The test was wrong."')
    assert evidence(root, jobs, "--check") == 1

    (root / "fault").unlink()
    assert evidence(root, jobs) == 0


def test_earlier_pass_does_not_count_after_a_repeat_that_did_not_run(root):
    jobs = [Job("image", 1, "true", setup="test ! -e offline")]
    assert evidence(root, jobs) == 0
    (root / "offline").touch()
    assert evidence(root, jobs, "--again") == evidence(root, jobs, "--check") == 1


def test_accepted_failure_does_not_excuse_a_later_one(root):
    jobs = [Job("cases", 1, "false")]
    assert evidence(root, jobs) == evidence(root, jobs, "--again") == 1
    known, new = attempts(root)
    (root / "records/failures.toml").write_text(
        f'accepted."{known.id}" = "It is known."\nresolved."{new.id}" = "Fixed."'
    )
    assert evidence(root, jobs, "--check") == 1


def test_job_that_hangs_fails_and_needs_a_pass_unless_that_is_accepted(root, monkeypatch):
    monkeypatch.setattr(Job, "seconds_max", 0)
    monkeypatch.setattr("tests.evidence.runner.GRACE_SECONDS", 0)
    jobs = [Job("hang", 1, "sleep 600")]
    assert evidence(root, jobs) == 1
    [failure] = attempts(root)
    assert (failure.result, failure.detail) == ("failed", "timed out")
    for table, code in ("resolved", 1), ("accepted", 0):
        (root / "records/failures.toml").write_text(f'{table}."{failure.id}" = "It sleeps."')
        assert evidence(root, jobs, "--check") == code


def test_check_names_what_is_missing_not_run_or_of_other_code(root, capsys):
    jobs = [
        Job("a-program", 1, "true", needs=("no-such-program",)),
        Job("a-setup", 1, "true", setup="false"),
        Job("a-skip", 1, """echo '{"missing": "a test"}' >$EVIDENCE_FIGURES"""),
        Job("ab", 1, "true"),
        Job("edit", 1, "touch kvstore/new.py"),
    ]
    assert evidence(root, jobs, "edit") == evidence(root, jobs, "a") == 1
    assert "needs no-such-program (no such program)" in capsys.readouterr().out
    assert evidence(root, jobs, "--check") == 1
    assert capsys.readouterr().out.splitlines()[:-1] == [
        "not run: a-program: needs no-such-program",
        "not run: a-setup: `false` failed",
        "not run: a-skip: left out a test",
        "missing: ab",
        "of other code: edit",
    ]


def test_jobs_share_the_machine_unless_they_need_it_alone(root):
    meet = "touch {0}; until test -e {1}; do sleep 0.05; done; touch {0}.done"
    jobs = [
        Job("alone", 1, "test -e a.done -a -e b.done", is_alone=True),
        Job("a", 1, meet.format("a", "b")),
        Job("b", 1, meet.format("b", "a")),
    ]
    assert evidence(root, jobs, "--slots=3") == 0


def test_heavy_jobs_take_turns_even_if_one_exceeds_the_slots(root):
    jobs = [
        Job(name, 1, "mkdir busy; sleep 0.3; rmdir busy", slots=slots)
        for name, slots in [("a", 1.5), ("b", 1), ("c", 3)]
    ]
    assert evidence(root, jobs, "--slots=2") == 0


def test_pages_and_the_step_to_the_release_keep_the_hash(root):
    before = code_hash(root)
    (root / "kvstore/README.md").touch()
    (root / "kvstore/version.py").write_text("1.0")
    assert code_hash(root) == before
    (root / "kvstore/app.js").touch()
    assert code_hash(root) != before
