"""The client loads only what a program uses, and its packages still look complete."""

import importlib
import pickle
import subprocess
import sys

import pytest

from kvstore.client import types

PROGRAM = """
import sys
import kvstore.client

kvstore.client.Client("127.0.0.1:1")
print(*sys.modules)
assert kvstore.client.tasks.TaskCalls
"""


def test_new_client_has_not_loaded_what_only_some_calls_need() -> None:
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True)
    loaded = {name.removeprefix("kvstore.client.") for name in output.split()}
    assert "kv" in loaded
    assert not loaded & {"auth", "blocking", "consumer", "subscription", "tasks", "types.leases", "types.members"}


@pytest.mark.parametrize("name", ["kvstore.client", "kvstore.client.types"])
def test_package_lists_and_provides_its_names(name: str) -> None:
    package = importlib.import_module(name)
    assert set(package.__all__) <= set(dir(package))
    assert all(hasattr(package, attribute) for attribute in dir(package))
    assert not hasattr(package, "missing")


def test_result_that_was_pickled_under_the_name_of_the_package_is_loaded() -> None:
    alarm = types.Alarm(7, "NOSPACE")
    pickled = pickle.dumps(alarm, protocol=2).replace(types.Alarm.__module__.encode(), b"kvstore.client.types")
    assert pickle.loads(pickled) == alarm
