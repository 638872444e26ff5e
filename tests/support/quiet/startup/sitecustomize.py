"""Python imports this module at the start of every process that has this folder on its PYTHONPATH."""

from tests.support.quiet import recorder

recorder.install()
