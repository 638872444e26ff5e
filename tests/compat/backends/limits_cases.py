"""Runs the downloaded tests of `limits`, unchanged, on the storage that BACKEND names.

The tests receive their storage through parameters, which the fixtures here supply. Every test with such parameters is
included.
"""

import os
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest
from limits.storage import storage_from_string

import kvstore.contrib.limits  # noqa: F401
import tests
from kvstore.testing.stores import Stores

MODULES = ("test_storage", "test_strategy", "aio.test_storage", "aio.test_strategy", "integration.test_concurrency")

tests.__path__.append(str(Path("limits/tests").resolve()))  # the test package of `limits` is also named `tests`
utils = import_module("tests.utils")
for name in vars(utils):
    if name.endswith("_storage"):  # disable the decorators that parametrize tests with the built-in storages
        setattr(utils, name, lambda test: test)

for name in MODULES:
    for title, case in vars(import_module(f"tests.{name}")).items():
        if title.startswith("Test") and title not in ("TestBaseStorage", "TestStorageErrors"):  # these use mocks
            case.pytestmark = [mark for mark in getattr(case, "pytestmark", ()) if mark.name != "parametrize"]
            globals()[f"{title}Async" if name == "aio.test_storage" else title] = case


@pytest.fixture(scope="session")
def server() -> Iterator[str]:
    """Start one server for all tests. Starting more could slow down tests that allow only 30 ms for a few calls."""
    if os.environ["BACKEND"] == "redis":
        yield os.environ["REDIS_URL"]
        return
    with Stores() as stores:
        yield f"kvstore://{stores.next()}"


@pytest.fixture
def uri(request, server: str) -> str:
    storage_from_string(server).reset()
    return f"async+{server}" if "Async" in request.node.nodeid else server


@pytest.fixture
def args(uri: str) -> dict[str, str]:
    return {"implementation": "redispy"} if uri.startswith("async+redis") else {}


@pytest.fixture
def expected_instance(uri: str, args: dict[str, str]) -> type:
    return type(storage_from_string(uri, **args))


@pytest.fixture
def fixture() -> None:
    """Stand in for the tests' `fixture` parameter, through which `limits` normally supplies its server."""
