"""Run these tests with `pytest`. The fixture `kvstore` starts the store, so no server has to be running."""

import os
import subprocess
import sys
from copy import deepcopy
from pathlib import Path

import django
import pytest
from django.conf import settings
from django.core.management import call_command
from django.test import Client, override_settings

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
django.setup()  # pytest-django would do this


@pytest.fixture
def client(kvstore):
    backend = deepcopy(settings.TASKS["default"])
    backend["OPTIONS"]["endpoints"] = kvstore
    with override_settings(TASKS={"default": backend}):
        yield Client()


def test_a_worker_process_writes_the_invoice(client, kvstore):
    url = client.post("/orders/7/invoice").json()["url"]
    assert client.get(url).json() == {"status": "READY", "file": None}
    command = [sys.executable, Path(__file__).with_name("manage.py"), "kvstore_worker", "--batch"]
    subprocess.run(command, env={**os.environ, "KVSTORE_ENDPOINTS": kvstore}, check=True)
    assert client.get(url).json() == {"status": "SUCCESSFUL", "file": "invoice-7.pdf"}


def test_an_unknown_order_fails(client):
    url = client.post("/orders/0/invoice").json()["url"]
    call_command("kvstore_worker", batch=True)
    assert client.get(url).json()["status"] == "FAILED"
