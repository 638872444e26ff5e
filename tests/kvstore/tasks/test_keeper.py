"""The keeper process stays small until its worker needs it."""

import subprocess
import sys

import pytest

from kvstore.tasks.processes import keeper_main


@pytest.mark.slow
def test_keeper_starts_without_importing_kvstore():
    command = [sys.executable, "-X", "importtime", "-P", keeper_main.__file__]
    imports = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=True).stderr
    modules = {line.rpartition("|")[2].strip() for line in imports.splitlines()}
    assert "pickle" in modules
    assert not modules & {"kvstore", "asyncio"}
