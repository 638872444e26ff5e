"""A pytest plugin that selects the tests of one job store, and gives etcd3 the address of the `kvstore` fixture."""

import os
from pathlib import Path

import pytest

import tests

# As the manual says, etcd3 needs this variable with a current protobuf. It is set only for the import, because the
# kvstore process must not inherit it.
with pytest.MonkeyPatch.context() as patch:
    patch.setenv("PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION", "python")
    from etcd3 import Etcd3Client

# APScheduler's tests are in a package that is also named `tests`.
tests.__path__.insert(0, str(Path("apscheduler/tests").resolve()))

IS_OURS = os.environ["BACKEND"] == "kvstore"


def pytest_collection_modifyitems(items):
    items[:] = [item for item in items if ("etcd" if IS_OURS else "sqlalchemy") in item.name]


@pytest.fixture(autouse=IS_OURS)
def _default_address(kvstore, monkeypatch):
    """Make the fixture's address the default. APScheduler's tests give none, so they would use etcd's default port."""
    defaults = Etcd3Client.__init__.__defaults__
    monkeypatch.setattr(Etcd3Client.__init__, "__defaults__", (kvstore.host, kvstore.port, *defaults[2:]))
