"""The examples in README.md and docs/ work as written, and print the output that the pages show.

A page is run from top to bottom: its shell commands in one bash, its Python in one program. All pages use the same
member, whose address is in KVSTORE_URL and replaces every 127.0.0.1:PORT. The expected output is the text below a
`$ command`, or the comment after a print().

Lines that need more than one member, a folder and a few seconds are skipped (see pages.py). The pages of
docs/operations start members of their own, so test_operating.py runs those pages.
"""

import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from textwrap import indent

import pytest
import yaml

from kvstore.client import SyncClient
from kvstore.pb import rpc_pb2
from kvstore.settings.config import resolve
from kvstore.settings.file import read_file
from tests.kvstore.operations.backup.programs import ETCDUTL
from tests.project.docs.pages import HARNESS_PAGES, ROOT, blocks, commands, headings, plain
from tests.support.cluster import Cluster, Member, clean_environment
from tests.support.programs import shared_kvctl
from tests.support.quiet.plugin import Quiet
from tools.pages import filled

README = ROOT / "README.md"
PAGES = [README, *sorted((ROOT / "docs").rglob("*.md"))]
OTHER_PAGES = [*ROOT.glob("*.md"), ROOT / "deploy" / "README.md", *HARNESS_PAGES]
SHARING_A_MEMBER = [page for page in PAGES if page.parent.name != "operations"]
ON_PYPI = [ROOT / "kvstore" / "README.md", ROOT / "deploy" / "client" / "README.md"]
PROGRAMS = [*SHARING_A_MEMBER, *ON_PYPI]
# The warnings of the failures and risks that a page shows on purpose.
SHOWN_WARNINGS = {
    "docs/guides/migrate-from-etcd.md": ["will be used again", "lacks the writes that only etcd's log has"],
    "docs/guides/workflows.md": ["SoldOut"],
}
DONE = "-- done --"  # printed after each command
TIMEOUT_SECONDS = 500.0  # per page; on a busy machine each kvctl call takes several seconds


def name_of(page: Path) -> str:
    return page.relative_to(ROOT).as_posix()


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory, quiet_environment: dict[str, str]) -> Iterator[Member]:
    """A running member with some history that the examples can compact."""
    with Cluster(1, tmp_path_factory.mktemp("cluster"), admin=True, environment=quiet_environment) as cluster:
        for _ in range(50):
            cluster.kv().Put(rpc_pb2.PutRequest(key=b"counter"))
        yield cluster.members[0]


@pytest.fixture
def folder(tmp_path: Path, member: Member) -> Path:
    """A working directory like a reader's: the virtual environment, a member's data directory, and some
    sample files.
    """
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "admin.sock").symlink_to(member.admin_path)
    (tmp_path / "logo.png").write_text("a picture")
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "index.html").write_text("<p>hello</p>")
    (tmp_path / "backup.sh").write_text("#!/bin/sh\n")
    (tmp_path / "backup.sh").chmod(0o755)
    return tmp_path


def typed(
    program: list[str], text: str, folder: Path, member: Member, quiet: Quiet, *programs: Path
) -> subprocess.CompletedProcess[str]:
    """Run `program` with `text` as its input. `programs` are folders to put first on the PATH."""
    result = subprocess.run(
        program,
        input=re.sub(r"127\.0\.0\.1:\d+", member.target, text),
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
        cwd=folder,
        env={
            **clean_environment(),
            **quiet.environment,
            "PATH": ":".join([*map(str, programs), f"{ETCDUTL.parent}:{sys.prefix}/bin:/usr/bin:/bin"]),
            "HOME": str(folder),
            "KVSTORE_URL": f"kvstore://{member.target}",
        },
    )
    quiet.read_output(result.stderr)
    return result


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_SECONDS + 60)
@pytest.mark.parametrize("page", [page for page in SHARING_A_MEMBER if commands(page)], ids=name_of)
def test_shell_examples_run_and_print_the_documented_output(
    page: Path, folder: Path, member: Member, quiet: Quiet
) -> None:
    quiet.allow(*SHOWN_WARNINGS.get(name_of(page), []))
    found = commands(page)
    script = "".join(f"{command}\necho '{DONE}'\n" for command, _ in found)
    done = typed(
        ["bash", "-exo", "pipefail", "-c", 'eval "$(cat)" </dev/null'],
        script,
        folder,
        member,
        quiet,
        Path(shared_kvctl()).parent,
    )
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-2000:]
    for (command, expected), output in zip(found, done.stdout.split(f"{DONE}\n"), strict=False):
        if expected:
            assert plain(output) == plain(expected), command


@pytest.mark.slow
def test_documented_make_targets_and_variables_exist() -> None:
    pages = (*PAGES, *OTHER_PAGES)
    found = {
        one for page in pages for one in re.findall(r"(?:^|`)make( [a-z][^`#\n]*)", page.read_text(), re.MULTILINE)
    }
    words = {word.partition("=")[0]: word for one in found for word in shlex.split(one)}
    makefile = (ROOT / "Makefile").read_text()
    for variable in filter(str.isupper, words):
        assert re.search(rf"\$\([^$]*\b{variable}\b", makefile), variable
    done = subprocess.run(["make", "-n", *words.values()], capture_output=True, text=True, check=False, cwd=ROOT)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("page", [page for page in PROGRAMS if blocks(page, "python")], ids=name_of)
def test_python_examples_run_and_print_the_documented_output(
    page: Path, folder: Path, member: Member, quiet: Quiet
) -> None:
    quiet.allow(*SHOWN_WARNINGS.get(name_of(page), []))
    text = "\n".join(blocks(page, "python"))
    program = text
    if "asyncio.run(" not in text:
        program = f"import asyncio\nasync def main():\n{indent(text, '    ')}\nasyncio.run(main())"
    done = typed([sys.executable, "-"], program, folder, member, quiet)
    assert done.returncode == 0, done.stderr
    at = 0
    for expected in re.findall(r"print\(.*\)  # (.*)", text):
        at = done.stdout.find(expected, at)
        assert at >= 0, f"not printed: {expected}\n{done.stdout}"


@pytest.mark.slow
def test_digest_example_of_the_workflow_guide_runs(folder: Path, member: Member, quiet: Quiet) -> None:
    done = typed([sys.executable, "-"], (ROOT / "examples/digest.py").read_text(), folder, member, quiet)
    assert (done.returncode, done.stdout) == (0, "['hello']\n"), done.stderr


def test_readme_shows_the_program_that_it_tells_the_reader_to_run() -> None:
    [path] = re.findall(r"`python (examples/\S+)`", README.read_text())
    assert blocks(README, "python") == [(ROOT / path).read_text()]


@pytest.mark.slow
def test_watch_of_the_readme_replays_the_changes_and_then_waits(tmp_path: Path) -> None:
    [command] = re.findall(r"^(kvctl watch .*?) +#", README.read_text(), re.MULTILINE)
    with Cluster(1, tmp_path) as cluster, SyncClient(cluster.endpoints) as client:  # other pages compact their member
        arguments = [f"{sys.prefix}/bin/kvctl", f"--endpoints={cluster.endpoints[0]}", *shlex.split(command)[1:]]
        client.put("color", "before")
        with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True, env=clean_environment()) as watch:
            try:
                assert "before\n" in iter(watch.stdout.readline, "")
                client.put("color", "after")
                assert "after\n" in iter(watch.stdout.readline, "")
            finally:
                watch.kill()


def test_examples_use_a_plain_app_and_the_default_endpoints() -> None:
    for page in PROGRAMS:
        code = "".join(blocks(page, "python", "sh"))
        assert re.findall(r"\bdefaults\W{1,4}0\.\d", code) == [], name_of(page)
        assert re.findall(r'\b(?:Sync)?Client\(\[?"127.*', code) == [], name_of(page)


@pytest.mark.parametrize("page", [page for page in PAGES if blocks(page, "yaml")], ids=name_of)
def test_yaml_examples_are_valid(page: Path, tmp_path: Path) -> None:
    for text in blocks(page, "yaml"):
        assert isinstance(yaml.safe_load(text), dict)
        is_foreign = "scrape_configs" in text or "volumeMounts" in text or page.name in ("proxies.md", "kubernetes.md")
        if page.name == "audit-log.md":
            (tmp_path / "policy.yaml").write_text(text)
            assert resolve({"audit-log": "-", "audit-policy-file": str(tmp_path / "policy.yaml")}, {}).audit
        elif (page.name == "settings.md" or page.parent.name == "operations") and not is_foreign:
            (tmp_path / "member.yaml").write_text(text)
            assert read_file(tmp_path / "member.yaml", [])


def test_relative_links_and_anchors_resolve() -> None:
    for page in (*PAGES, *OTHER_PAGES, *ROOT.glob("kvstore/**/DESIGN.md")):
        for path, heading in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", page.read_text()):
            target = page.parent / path if path else page
            assert target.exists(), f"{page.name}: {path}"
            assert not heading or heading in headings(target), f"{page.name}: {path}#{heading}"


@pytest.mark.parametrize("project", [ROOT, ROOT / "deploy" / "client"], ids=name_of)
def test_descriptions_on_pypi_have_no_relative_links(project: Path) -> None:
    page = project / tomllib.loads((project / "pyproject.toml").read_text())["project"]["readme"]
    assert re.findall(r"\]\((?!https://)[^)]*\)", page.read_text()) == []
    assert page in ON_PYPI


def test_each_guarantee_cites_tests_that_exist() -> None:
    guarantees = (ROOT / "docs/concepts/guarantees.md").read_text()
    promised = re.findall(r"^## ([^\n]*)\n(?:(?!^## ).)*?^\*\*Promised\*\*\n(.*?)\n\n", guarantees, re.S | re.M)
    text = (ROOT / "docs/internals/testing.md").read_text()
    checked = re.findall(r"^### (.*)\n((?:\n- .*`(?:tests/|sim:|jepsen:).*)+)", text, re.MULTILINE)
    assert promised
    assert {name: items.count("\n- ") for name, items in checked} == {
        name: items.count("\n- ") for name, items in promised
    }, "testing.md needs one line for each promise"
    assert [path for path in re.findall(r"`(tests/[^`]+)`", text) if not (ROOT / path).exists()] == []
    for harness, workload in re.findall(r"`(sim|jepsen):(\w+)`", text):
        assert f"`{workload}`" in (ROOT / "tests" / harness / "README.md").read_text()


def test_site_navigation_lists_all_pages() -> None:
    listed = set(re.findall(r'= "([^"]*\.md)"', (ROOT / "tools/zensical.toml").read_text()))
    assert listed >= {str(page.relative_to(ROOT)) for page in PAGES}
    assert all((ROOT / page).exists() for page in listed)


def test_generated_text_replaces_only_the_part_between_its_markers(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("before\n<!-- one: made by a program -->\nold\n<!-- /one -->\nafter\n")
    assert filled(page, "one", "new") == page.read_text().replace("old", "new")
    for name in ("README.md", "docs/reference/benchmarks.md"):
        assert filled(ROOT / name, "bench", "new").count("new\n<!-- /bench -->") == 1
