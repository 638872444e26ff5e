"""Tests the `kvstore` command line as a user runs it."""

import io
import subprocess
import sys
import tomllib
from pathlib import Path
from unittest.mock import patch

import pytest
import typer
from rich.console import Console

from kvstore import __version__
from kvstore.cli.commands import app
from kvstore.cli.local import _print_next
from kvstore.cli.local_cluster import LocalCluster
from kvstore.cli.main import as_ours, known_flags
from kvstore.kvctl.main import build
from kvstore.settings.config import resolve
from kvstore.version import VERSION, is_compiled

ROOT = Path(__file__).parents[3]


def kvstore(*arguments: str, module: str = "kvstore", columns: int = 200) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", module, *arguments],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={"PATH": "/usr/bin:/bin", "COLUMNS": str(columns)},
    )


@pytest.mark.slow
def test_version_matches_the_package_version() -> None:
    result = kvstore("version")
    assert result.returncode == 0
    assert result.stdout.splitlines()[0] == f"kvstore {VERSION}"
    build = " (compiled)" if is_compiled() else ""
    assert kvstore("--version").stdout == f"kvstore {VERSION}{build}\n"
    assert kvstore("--version", module="kvstore.kvctl.main").stdout == f"kvctl {VERSION}{build}\n"
    assert __version__ == VERSION == tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert f"\nappVersion: {VERSION}\n" in (ROOT / "deploy/chart/Chart.yaml").read_text()
    assert f"/kvstore:{VERSION}\n" in (ROOT / "docs/operations/kubernetes.md").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("command", ["serve", "local", "proto", "version"])
def test_every_command_has_help_with_an_example(command: str) -> None:
    result = kvstore(command, "--help")
    assert result.returncode == 0
    assert f"kvstore {command}" in result.stdout.replace(f"Usage: kvstore {command}", "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "command"), [("kvstore", "serve"), ("kvstore.kvctl.main", "get"), ("kvstore.kvctl.main", "member add")]
)
def test_help_fits_80_columns_without_truncating_flags(module: str, command: str) -> None:
    lines = kvstore(*command.split(), "--help", module=module, columns=80).stdout.splitlines()
    assert max(map(len, lines)) <= 80
    root = app if module == "kvstore" else build()
    found = typer.main.get_command(root) if isinstance(root, typer.Typer) else root
    for name in command.split():
        found = found.get_command(None, name)  # type: ignore[attr-defined, arg-type]
    flags = {flag for one in found.params if not getattr(one, "hidden", False) for flag in one.opts if flag[:2] == "--"}
    assert len(flags) > 10
    assert not flags - set(" ".join(lines).replace(",", " ").split())


@pytest.mark.parametrize(("size", "text"), [(1, "1 member serves clients"), (3, "3 members serve clients")])
def test_local_cluster_prints_how_many_members_serve_clients(size: int, text: str, tmp_path: Path) -> None:
    console = Console(file=io.StringIO())
    _print_next(LocalCluster(size, tmp_path, 2379), console)
    assert text in console.file.getvalue()  # type: ignore[attr-defined]


def test_local_members_share_a_clock_and_serve_reflection(tmp_path: Path) -> None:
    with patch("subprocess.Popen") as popen:
        LocalCluster(3, tmp_path, 2379).start()
    assert popen.call_count == 3
    for call in popen.call_args_list:
        [command] = call.args
        flags = dict(word.removeprefix("--").split("=", 1) for word in command if word.startswith("--"))
        assert resolve(flags, {}).single_clock
        assert resolve(flags, {}).enable_grpc_reflection


@pytest.mark.slow
def test_serve_help_lists_the_settings() -> None:
    text = kvstore("serve", "--help").stdout
    for flag in ("--name", "--data-dir", "--initial-cluster", "--snapshot-count", "--election-timeout"):
        assert flag in text
    assert "--cert-file" in text
    assert "--wal-dir" not in text  # unsupported flags are not listed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["serve", "--snapshot-cont=3"], "--snapshot-count"),
        (["serve", "--cert-file=x"], "--key-file is also required"),
        (["serve", "--heartbeat-interval=x"], "'x' is not a whole number"),
        (["local", "--size=0"], "--size"),
        (["sevre"], "serve"),
    ],
)
def test_a_wrong_command_line_exits_2_with_a_hint_and_no_traceback(arguments: list[str], text: str) -> None:
    result = kvstore(*arguments)
    assert result.returncode == 2
    assert text in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize(
    ("given", "taken"),
    [
        ("-name=a", "--name=a"),
        ("--name=a", "--name=a"),
        ("-name", "--name"),
        ("--pre-vote", "--pre-vote=true"),
        ("-enable-v2", "--enable-v2=true"),
        ("--pre-vote=false", "--pre-vote=false"),
        ("value", "value"),
        ("--unknown", "--unknown"),
        ("-h", "-h"),
    ],
)
def test_go_style_flags_are_normalized(given: str, taken: str) -> None:
    assert as_ours(given) == taken


@pytest.mark.slow
def test_importing_the_command_line_loads_no_heavy_modules() -> None:
    """Shell completion and --help import it on every invocation."""
    heavy = ("grpc", "google.protobuf", "rocksdict", "yaml", "asyncio")
    code = f"import sys, kvstore.cli.commands; print([name for name in {heavy} if name in sys.modules])"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert result.stdout.strip() == "[]"


@pytest.mark.parametrize(
    ("arguments", "flags"),
    [
        ([], {}),
        (["--name=a", "--data-dir", "/x"], {"name": "a", "data-dir": "/x"}),
        (["--name=a", "--name=b"], {"name": "b"}),
        (["--initial-cluster=a=http://h:1"], {"initial-cluster": "a=http://h:1"}),
        (["--name"], None),
        (["--name", "--data-dir=/x"], None),
        (["--nonsense=1"], None),
        (["--help"], None),
        (["-h"], None),
        (["word"], None),
    ],
)
def test_plain_known_flags_are_parsed_without_the_full_parser(
    arguments: list[str], flags: dict[str, str] | None
) -> None:
    assert known_flags(arguments) == flags


@pytest.mark.slow
def test_serve_does_not_import_the_help_rendering_libraries() -> None:
    code = "import sys; from kvstore.cli.serve import serve; print(serve({'election-timeout': 'x'}), "
    code += "[name for name in ('typer', 'rich', 'click') if name in sys.modules])"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert result.stdout.strip() == "2 []"
    code = "import sys; from kvstore.cli.process import load_structlog; load_structlog(); import rich; "
    code += "print('rich.console' in sys.modules)"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert result.stdout.strip() == "False"
