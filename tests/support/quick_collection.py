"""A pytest plugin that shortens the collection of tests, which every worker of a parallel run repeats."""

import gc
import importlib
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Iterator[None]:
    config = session.config
    gc.disable()  # collecting garbage is futile here, since nearly all objects that imports create stay alive
    try:
        worker = getattr(config, "workerinput", None)
        if worker and config.args_source is config.ArgsSource.TESTPATHS and not sys.dont_write_bytecode:
            files = sorted((config.rootpath / "tests").rglob("test_*.py"))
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
    with suppress(
        Exception, pytest.skip.Exception, pytest.fail.Exception
    ):  # pytest imports the file again, and reports it
        importlib.import_module(".".join(file.relative_to(root).with_suffix("").parts))
