"""Run this test with `pytest`. The fixture `kvstore` starts the store, so no server has to be running."""

import pytest
from celery.contrib.testing.worker import start_worker
from celery.exceptions import ChordError
from orders import app, bill


def test_bill(kvstore):
    app.conf.broker_url = app.conf.result_backend = f"kvstore://{kvstore}"
    with start_worker(app, perform_ping_check=False):
        assert bill(["tea", "cake", "tea"]).get(timeout=30) == 10
        with pytest.raises((KeyError, ChordError), match="soup"):
            bill(["tea", "soup"]).get(timeout=30)
