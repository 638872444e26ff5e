"""Which tests of a release stand for its users' programs. No test is chosen by whether it passes.

Tests are chosen by their subject: all files that test the manual, the client, tasks, workflows, integrations,
commands, HTTP or `raft.Member`, and those tests of services whose file imports the client. The selection leaves out
`long` tests, and those of a member's internals, of faults, of the web UI's views and of etcd's clients. The release's
own client is not run, and the three helpers that assemble a member come from the package under test.
"""

import re
from pathlib import Path

# The tests of each public interface. Some of them also run examples/.
INTERFACES = {
    "the manual": [
        "docs/test_pages.py",
        "docs/test_examples.py",
        "docs/test_recipes.py",
        "docs/test_operating.py",
        "docs/test_security.py",
        "docs/test_disaster_recovery.py",
    ],
    "the client": ["kvstore/client/test_*.py", "kvstore/test_discovery.py"],
    "tasks and workflows": ["kvstore/tasks/**/test_*.py", "e2e/**/test_worker_*.py"],
    "integrations": ["kvstore/contrib/test_*.py"],
    "embedding and fixtures": ["kvstore/test_embedded.py", "kvstore/test_plugin.py"],
    "commands and settings": ["kvstore/kvctl/test_*.py", "kvstore/test_cli.py", "kvstore/test_config*.py"],
    "HTTP": ["kvstore/gateway/test_*.py"],
    "Go and Node": ["compat/clients/test_generated_code.py"],
    "the Raft library": ["raft/test_readme.py", "raft/test_front_door.py"],
    "several interfaces": ["crossings/test_*.py", "test_patterns.py"],
}
# Of the tests of a member's services, those count that reach it through the client.
SERVICES = "kvstore/services/test_*.py"
CLIENT_IMPORT = re.compile(r"^from kvstore\.(client|tasks)\b", re.MULTILINE)
# These tests run no program. They check that the release's pages and metadata agree with its source.
PROOFREADING = re.compile(
    r"""  tests/docs/test_pages\.py::(?!test_\w+_examples_)
        | tests/kvstore/kvctl/test_reference\.py
        | tests/kvstore/test_cli\.py::test_version_matches_the_package_version
    """,
    re.VERBOSE,
)


def selected_files(tree: Path) -> list[str]:
    tests = tree / "tests"
    files = {file for file in tests.glob(SERVICES) if CLIENT_IMPORT.search(file.read_text())}
    for patterns in INTERFACES.values():
        for pattern in patterns:
            files.update(tests.glob(pattern))
    return sorted(str(file.relative_to(tree)) for file in files)
