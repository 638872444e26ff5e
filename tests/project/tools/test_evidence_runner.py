"""Tests the runner of `make evidence` with small jobs, in a checkout that has one file."""

import shutil
import signal
import subprocess
import sys

import psutil
import pytest

from tests.support.builds import ROOT
from tests.support.processes import has_exited
from tests.support.waiting import wait_for
from tools.evidence import cli
from tools.evidence.job import Job
from tools.evidence.records import code_hash, read

pytestmark = pytest.mark.slow

PROGRAM = """
import signal, sys
from pathlib import Path
from tools.evidence import cli, runner
from tools.evidence.job import Job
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


def results(root):
    return {job: record.result for job, record in read(root / "records").items()}


def commit(root):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    for words in ["init"], ["add", "records"], [*identity, "commit", "--no-gpg-sign", "--message=Record a failure"]:
        subprocess.run(["git", *words], cwd=root, capture_output=True, check=True)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_killed_run_leaves_no_process_and_resumes_in_another_checkout(root, number):
    # This server is an orphan with a session of its own, and ignores SIGINT.
    server = "(setsid sh -c 'echo $$ >new; mv new pid; exec sleep 600' &)"
    jobs = [
        Job("first", 1, "test ! -e go", is_alone=True),
        Job("second", 1, f"echo {{seed}} >>seeds; test -e go || {{ {server}; sleep 600; }}", is_alone=True),
    ]
    with subprocess.Popen([sys.executable, "-c", PROGRAM.format(jobs=jobs, grace=0), root], cwd=ROOT) as runner:
        try:
            wait_for((root / "pid").exists, "the server runs", 120)
            processes = psutil.Process(runner.pid).children(recursive=True)
        finally:
            runner.send_signal(number)
    assert int((root / "pid").read_text()) in [process.pid for process in processes]
    wait_for(lambda: all(has_exited(process.pid) for process in processes), "all processes have exited", 120)
    assert results(root) == {"first": "passed"}

    other = shutil.copytree(root, root.with_name("other"), ignore=shutil.ignore_patterns("build"))
    (other / "go").touch()
    assert evidence(other, jobs) == 0
    assert (other / "seeds").read_text().split() == 2 * [str(read(other / "records")["second"].seed)]
    assert str(root.parent) not in (other / "records/second.jsonl").read_text()


def test_interruption_does_not_hide_a_failure(root):
    # Like the simulator, this job reports while it cleans up. Its last line is cut off.
    report = r"""report() { printf '{"failures": ["seed 7"]}\n{"se' >$EVIDENCE_FIGURES; exit; }"""
    search = "trap report INT; touch began; until test -e go; do sleep 0.05 || true; done"
    jobs = [Job("search", 1, f"{report}; {search}")]
    with subprocess.Popen([sys.executable, "-c", PROGRAM.format(jobs=jobs, grace=120), root], cwd=ROOT) as runner:
        try:
            wait_for((root / "began").exists, "the job runs", 120)
        finally:
            runner.terminate()
    (root / "go").touch()
    assert evidence(root, jobs) == 1
    assert read(root / "records")["search"].failures == ["seed 7"]


def test_failure_is_recorded_before_its_job_ends(root):
    jobs = [Job("search", 1, """echo '{"failures": ["seed 7"]}' >$EVIDENCE_FIGURES; sleep 600""")]
    with subprocess.Popen([sys.executable, "-c", PROGRAM.format(jobs=jobs, grace=0), root], cwd=ROOT) as runner:
        try:
            wait_for(lambda: results(root) == {"search": "failed"}, "the failure is recorded", 120)
        finally:
            runner.kill()
    assert evidence(root, [Job("search", 1, "true")]) == 1


def test_job_fails_with_any_command_of_its_pipe(root):
    assert evidence(root, [Job("pipe", 1, "false | cat")]) == 1


def test_corrupt_record_is_named(root):
    (root / "records").mkdir()
    (root / "records/sim.jsonl").write_text('{"job": "si')
    with pytest.raises(SystemExit, match=r"sim\.jsonl, line 1"):
        evidence(root, [], "--check")


@pytest.mark.parametrize(("fix", "arguments"), [("kvstore/fix.py", []), ("test_fix.py", ["planted", "--again"])])
def test_failed_job_runs_again_only_on_new_code_or_request_and_once_git_has_the_failure(root, capsys, fix, arguments):
    jobs = [Job("planted", 1, f"echo {{seed}} >>seeds; test -e {fix}")]
    assert evidence(root, jobs) == evidence(root, jobs) == 1
    (root / fix).touch()
    assert evidence(root, jobs, *arguments) == 1
    assert "commit the failed record of planted" in capsys.readouterr().out
    commit(root)
    assert evidence(root, jobs, *arguments) == 0
    assert ("repeated after a failure" in capsys.readouterr().out) == bool(arguments)
    failed, passed = (root / "seeds").read_text().split()
    assert failed == passed


def test_repeat_without_a_verdict_voids_the_earlier_pass(root):
    assert evidence(root, [Job("packages", 1, "true")]) == 0
    jobs = [Job("packages", 1, "true", needs=("no-such-program",))]
    assert evidence(root, jobs, "packages", "--again") == evidence(root, jobs, "--check") == 1
    assert results(root) == {"packages": "passed"}  # its figures are kept


def test_each_release_and_each_job_has_other_seeds(root, monkeypatch):
    jobs = [Job(name, 1, "echo {seed} >>seeds") for name in ("sim-1", "sim-2")]
    assert evidence(root, jobs) == 0
    monkeypatch.setattr("tools.evidence.runner.RELEASE", "99.0.0")
    assert evidence(root, jobs, "sim", "--again") == 0
    assert len(set((root / "seeds").read_text().split())) == 4


def test_other_job_runs_only_by_name_and_its_failure_counts_for_its_release(root, monkeypatch, capsys):
    jobs = [Job("tests", 1, "true"), Job("soak", 1, "false", exercises="the memory")]
    assert evidence(root, jobs) == 0
    assert evidence(root, jobs, "soak") == 1
    (root / "kvstore/fix.py").touch()
    assert evidence(root, jobs) == 1
    assert results(root) == {"tests": "passed", "soak": "failed"}
    monkeypatch.setattr(cli, "RELEASE", "99.0.0")
    assert evidence(root, jobs, "--check") == 0
    assert "earlier release, wholly or in part: soak" in capsys.readouterr().out


def test_job_that_hangs_fails(root, monkeypatch):
    monkeypatch.setattr(Job, "seconds_max", 0)
    monkeypatch.setattr("tools.evidence.runner.GRACE_SECONDS", 0)
    assert evidence(root, [Job("hang", 1, "sleep 600")]) == 1
    failure = read(root / "records")["hang"]
    assert (failure.result, failure.detail) == ("failed", "timed out")


def test_check_names_the_jobs_without_a_verdict_on_this_code(root, capsys):
    jobs = [
        Job("a-program", 1, "true", needs=("no-such-program",)),
        Job("a-setup", 1, "true", setup="false"),
        Job("a-skip", 1, """echo '{"missing": "a test"}' >$EVIDENCE_FIGURES"""),
        Job("a-whole", 1, "true"),
        Job("ab", 1, "true"),
        Job("edit", 1, "touch kvstore/new.py"),
    ]
    assert evidence(root, jobs, "edit") == evidence(root, jobs, "a") == 1
    output = capsys.readouterr().out
    assert all(why in output for why in ("no-such-program (no such program)", "`false` failed", "left out a test"))
    assert evidence(root, jobs, "--check") == 1
    assert capsys.readouterr().out.splitlines() == [
        "missing: a-program a-setup a-skip ab edit",
        f"1 of 6 jobs have run on code {code_hash(root)}, in 0 h 0 min; failures: 0",
    ]


def test_jobs_share_the_machine_unless_they_need_it_alone(root):
    meet = "touch {0}; until test -e {1}; do sleep 0.05; done; touch {0}.done"
    jobs = [
        Job("a", 1, meet.format("a", "b")),
        Job("b", 1, meet.format("b", "a")),
        Job("alone", 1, "test -e a.done -a -e b.done", is_alone=True),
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
