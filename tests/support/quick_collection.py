"""A pytest plugin that shortens the collection of tests, which every worker of a parallel run repeats."""

import gc
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from _pytest.assertion import rewrite


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Iterator[None]:
    config = session.config
    gc.disable()  # collecting garbage is futile here, since nearly all objects that imports create stay alive
    try:
        worker = getattr(config, "workerinput", None)
        if worker and config.args_source is config.ArgsSource.TESTPATHS and not sys.dont_write_bytecode:
            files = sorted((config.rootpath / "tests").rglob("test_*.py"))
            for file in files[int(worker["workerid"].removeprefix("gw")) :: worker["workercount"]]:
                _cache_bytecode(file, config)
        return (yield)
    finally:
        # Freeze the collected tests. Otherwise each full garbage collection would scan them, and stall the members that
        # run in this process.
        gc.collect()
        gc.freeze()
        gc.enable()


def _cache_bytecode(file: Path, config: pytest.Config) -> None:
    """Rewrite the assertions of a test file and cache the result, as pytest does when it imports the file.

    Each worker does this for its share of the files. In a fresh clone, each would otherwise do it for all of them.
    """
    cached = rewrite.get_cache_dir(file) / f"{file.stem}{rewrite.PYC_TAIL}"
    if cached.exists() or not rewrite.try_makedirs(cached.parent):
        return
    try:
        source_hash, code = rewrite._rewrite_test(file, config)
    except SyntaxError:
        return  # pytest reports it when it imports the file
    rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, source_hash, cached)
