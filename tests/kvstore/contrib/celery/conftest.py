"""A Celery app and a client, both connected to one real member."""

import pytest
from celery.signals import worker_shutdown

from kvstore.client import SyncClient
from kvstore.contrib.celery import clients
from tests.compat.celery.app import make_app


@pytest.fixture(autouse=True)
def _own_clients(monkeypatch):
    """Close the process's clients after each test, because the next store may have the same address."""
    made = []
    make = clients.Client
    monkeypatch.setattr(clients, "Client", lambda url: made.append(make(url)) or made[-1])
    yield
    for client in made:
        clients.loop_thread().run(client.close())
    clients.client_on.cache_clear()


@pytest.fixture
def url(kvstore):
    return f"kvstore://{kvstore}"


@pytest.fixture
def app(url):
    with make_app(url) as app:
        yield app
        # This waits for the deferred writes. One that outlived its store would block the recorder in all later tests.
        worker_shutdown.send(None)


@pytest.fixture
def client(url):
    with SyncClient(url) as client:
        yield client
