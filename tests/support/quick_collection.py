"""A pytest plugin that shortens the collection of tests, which every worker of a parallel run repeats."""

import gc
import importlib
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.tiers import SLOW_FOLDER

FIRST_TIER = "not slow and not long"  # the selection of `make test`
SLOW_MODULE = re.compile(r"^pytestmark = \[?\s*pytest\.mark\.(slow|long)\b", re.MULTILINE)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a module only to deselect all its tests. None leaves the decision to other plugins."""
    if collection_path.match("test_*.py") and _is_deselected(collection_path, config):
        return True
    return None


def _is_deselected(file: Path, config: pytest.Config) -> bool:
    if config.option.markexpr != FIRST_TIER:
        return False
    if file.is_relative_to(config.rootpath / SLOW_FOLDER):
        return True
    return SLOW_MODULE.search(file.read_text()) is not None


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Iterator[None]:
    config = session.config
    gc.disable()  # collecting garbage is futile here, since nearly all objects that imports create stay alive
    try:
        worker = getattr(config, "workerinput", None)
        if worker and config.args_source is config.ArgsSource.TESTPATHS and not sys.dont_write_bytecode:
            files = sorted((config.rootpath / "tests").rglob("test_*.py"))
            files = [file for file in files if not _is_deselected(file, config)]
            for file in files[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]:
                _import(file, config.rootpath)
        return (yield)
    finally:
        # Freeze the collected tests. Otherwise each full garbage collection would scan them, and stall the members that
        # run in this process.
        gc.collect()
        gc.freeze()
        gc.set_threshold(50_000, 20, 20)  # as in a member
        gc.enable()


def _import(file: Path, root: Path) -> None:
    """Import a test file, which caches its bytecode and that of the packages that it needs.

    Each worker begins with its share of the files. In a fresh clone, each would otherwise compile all of them.
    """
    # After an error, pytest imports the file again and reports it.
    with suppress(Exception, pytest.skip.Exception, pytest.fail.Exception):
        importlib.import_module(".".join(file.relative_to(root).with_suffix("").parts))
