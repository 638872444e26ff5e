"""Tests the rules of tests/support/ci_rules.py on small test suites that run in a separate pytest process."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import seed

ROOT = Path(__file__).parent.parent
MARKED = "@pytest.mark.load_sensitive\ndef test_marked(): assert False\n"


def run(
    folder: Path, source: str, *arguments: str, file: str = "tests/test_a.py", ci: str = "true"
) -> "subprocess.CompletedProcess[str]":
    (folder / "pytest.ini").write_text("[pytest]\nmarkers = load_sensitive")
    (folder / file).parent.mkdir(parents=True, exist_ok=True)
    (folder / file).write_text(f"import pytest\n{source}")
    command = [
        sys.executable,
        "-P",
        "-m",
        "pytest",
        "-p",
        "tests.support.ci_rules",
        "--retry-list=retry",
        "-rs",
        *arguments,
    ]
    variables = {"PYTHONPATH": str(ROOT), "CI": ci, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    return subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("arguments", [(), ("-p", "xdist", "-n", "1")], ids=["one process", "workers"])
def test_failed_load_sensitive_test_is_listed_for_a_retry(tmp_path: Path, arguments: tuple[str, ...]) -> None:
    assert run(tmp_path, MARKED + "def test_good(): pass", *arguments).returncode == pytest.ExitCode.TESTS_FAILED
    assert (tmp_path / "retry").read_text() == "tests/test_a.py::test_marked\n"


@pytest.mark.parametrize("other", ["def test_other(): assert False", "def test_other(no_such_fixture): pass"])
def test_nothing_is_retried_if_a_test_that_is_not_load_sensitive_fails(tmp_path: Path, other: str) -> None:
    assert run(tmp_path, MARKED + other).returncode == pytest.ExitCode.TESTS_FAILED
    assert not (tmp_path / "retry").exists()


@pytest.mark.parametrize(
    ("file", "imports"),
    [
        ("tests/properties/test_a.py", ""),
        ("tests/test_crash.py", ""),
        ("tests/test_a.py", "from hypothesis import given\n"),
        ("tests/test_a.py", "from tests.support.consistency import checkers\n"),
    ],
)
def test_checker_cannot_be_marked_load_sensitive(tmp_path: Path, file: str, imports: str) -> None:
    done = run(tmp_path, imports + MARKED, "-k", "nothing", file=file)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert f"cannot be load_sensitive: {file}::test_marked" in done.stderr


@pytest.mark.parametrize(
    "source",
    [
        "def test_a(): pytest.skip('no helm')",
        "@pytest.mark.skipif(True, reason='no helm')\ndef test_a(): pass",
        "pytest.importorskip('helm', reason='no helm')",
    ],
)
def test_a_missing_tool_fails_in_ci(tmp_path: Path, source: str) -> None:
    done = run(tmp_path, source)
    assert done.returncode in (pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.INTERRUPTED)
    assert "skipped in CI: no helm" in done.stdout


def test_binary_data_is_kept_out_of_test_ids(tmp_path: Path) -> None:
    source = "import gzip\n@pytest.mark.parametrize('data', [gzip.compress(b''), b'text'])\ndef test_a(data): pass"
    listed = run(tmp_path, source, "--collect-only").stdout
    assert "test_a[data]" in listed
    assert "test_a[text]" in listed


def test_a_missing_tool_is_a_skip_outside_ci(tmp_path: Path) -> None:
    assert run(tmp_path, "def test_a(): pytest.skip('no helm')", ci="").returncode == pytest.ExitCode.OK


def test_skips_with_an_allowed_reason_pass_and_are_listed_in_ci(tmp_path: Path) -> None:
    source = (
        "def test_a(): pytest.skip('machine limit: not root')\n"
        "@pytest.mark.skipif(True, reason='not applicable: etcd has no history')\ndef test_b(): pass\n"
        "def test_c(): pytest.xfail('a known bug')\n"
    )
    done = run(tmp_path, source)
    assert done.returncode == pytest.ExitCode.OK
    assert "machine limit: not root" in done.stdout


@pytest.mark.parametrize("tries_all", [False, True])
def test_only_the_thorough_run_adds_a_new_seed(monkeypatch: pytest.MonkeyPatch, tries_all: bool) -> None:
    monkeypatch.setattr(seed, "tries_all", lambda: tries_all)
    monkeypatch.setitem(seed.PINNED, "EXAMPLE_SEED", [7])
    assert seed.seeds("EXAMPLE_SEED") == ([1, 7, seed.NEW] if tries_all else [1, 7])
    monkeypatch.setenv("EXAMPLE_SEED", "9")
    assert seed.seeds("EXAMPLE_SEED") == [9]
