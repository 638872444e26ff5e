"""The pytest plugin under which the release's tests run. It is copied into their tree, so `tests` is the release's.

These tests import internals, so pytest's own process gets the release's packages. No path that another process
inherits leads there: every member, kvctl and block finds today's packages, in the tree or in the virtual environment.
"""

import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from unittest import mock

import pytest

TREE = Path(__file__).parent
CHECKOUT = TREE.parents[1]

with mock.patch.object(sys, "path", [str(TREE / "release-code"), *sys.path]):
    import_module("kvstore")
    import_module("raft")


@contextmanager
def installed_program(tool: str) -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, tool).symlink_to(Path(sys.prefix, "bin", tool))
        yield Path(folder)


def pytest_configure() -> None:
    """Start the real programs, because the release's fork servers would look for its internals in today's packages."""
    import_module("tests.support.programs").program = installed_program
    import_module("tests.support.cluster").can_bear = lambda _: False
    # The release's tests make denied calls on purpose, and poll members that are starting. They do not know that
    # members log denied and slow calls, and TLS handshakes that a client has given up.
    new_warnings = (r"^kvstore\.operations\.load\.request_log: ", "it left the TLS handshake")
    import_module("tests.support.quiet.plugin").OF_A_BUSY_MACHINE += new_warnings


def pytest_runtest_setup(item: pytest.Function) -> None:
    if item.path.name == "test_grpc.py":  # it checks that `kvstore proto` prints a folder of the checkout
        item.module.ROOT = CHECKOUT
