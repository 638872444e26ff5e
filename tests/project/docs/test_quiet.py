"""The fixture `quiet` notices each way in which a program can warn."""

import subprocess
import sys

import pytest

from tests.support.cluster import clean_environment
from tests.support.quiet.plugin import Quiet

PROGRAMS = {
    "log": "logging.warning('trouble')",
    "child": "subprocess.run([sys.executable, '-c', 'import logging; logging.error(1)'], capture_output=True)",
    "thread": "threading.Thread(target=warnings.warn, args=['trouble']).start()",
    "finalizer": "open(sys.executable)",
    "command": "print('warning: trouble')",
}


@pytest.mark.parametrize("way", PROGRAMS)
def test_warning_fails_the_check(quiet: Quiet, way: str) -> None:
    program = f"import logging, subprocess, sys, threading, warnings; {PROGRAMS[way]}"
    environment = clean_environment() | quiet.environment
    quiet.read_output(subprocess.check_output([sys.executable, "-c", program], env=environment, text=True))
    with pytest.raises(pytest.fail.Exception, match="unexpected warnings"):
        quiet.check()
