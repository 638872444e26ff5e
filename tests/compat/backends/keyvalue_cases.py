"""Binds py-key-value's base store tests to a store, as its own test modules do."""

import os
from importlib import import_module
from pathlib import Path

import pytest
from key_value.aio.stores.redis import RedisStore

import tests
from kvstore.contrib.keyvalue import KvstoreStore

# py-key-value's test modules import each other from a package that is also named `tests`.
tests.__path__.insert(0, str(Path("py-key-value/tests").resolve()))
base = import_module("tests.stores.base")


@pytest.fixture
def address(request):
    return request.getfixturevalue("kvstore") if os.environ["BACKEND"] == "kvstore" else None


class TestStore(base.ContextManagerStoreTestMixin, base.BaseStoreTests):
    @pytest.fixture
    async def store(self, address):
        store = KvstoreStore(address) if address else RedisStore(url=os.environ["REDIS_URL"])
        await store.destroy()
        return store
