"""Tests the URLs, the settings and the errors of the broker and the result backend."""

import os
import pickle
import re
import subprocess
import sys

import pytest
from celery import VERSION, exceptions
from celery.app.task import Context
from kombu.exceptions import OperationalError

from kvstore.client import Client, SyncClient
from kvstore.client.errors import (
    NoSpace,
    PermissionDenied,
    RequestTooLarge,
)
from tests.compat.celery.app import ROOT, make_app
from tests.kvstore.contrib.celery.queues import Receiver
from tests.support.cluster import Cluster
from tests.support.ports import free_ports
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow


def test_refusals_name_their_cause_over_tls(tmp_path, certificates):
    with Cluster(1, tmp_path, tls=certificates, flags=["--quota-backend-bytes=4000000"]) as cluster:
        files = f"cacert={certificates.ca}&cert={certificates.client.cert}&key={certificates.client.key}"
        address = f"{cluster.members[0].target}?{files}"
        with SyncClient(f"kvstores://{address}") as client:
            for name in ("root", "shop"):
                client.auth.user_add(name, "p@ss")
                client.auth.role_add(name)
                client.auth.user_grant_role(name, name)
            client.auth.role_grant_permission("shop", "readwrite", "celery/", prefix=True)
            client.auth.role_grant_permission("shop", "write", "kvstore/tasks/celery")
            client.auth.enable()
        app = make_app(f"kvstores://shop:p%40ss@{address}")

        with pytest.raises(PermissionDenied, match=r"queue 'other'.*permission denied") as refusal:
            app.send_task("job", queue="other")
        assert isinstance(refusal.value, OperationalError)
        with Receiver(app) as receiver, pytest.raises(PermissionDenied, match="consume"):
            receiver.next()
        with pytest.raises(RequestTooLarge, match=r"publish \d{7} bytes"):
            app.send_task("job", ["x" * 2_000_000])
        with pytest.raises(NoSpace, match="space"):
            wait_for(lambda: not app.send_task("job", ["x" * 500_000]))
        with pytest.raises(NoSpace):
            app.backend.mark_as_done("large", "x" * 1_000_000)
        with pytest.raises(NoSpace):
            app.backend.on_chord_part_return(Context(id="large", group="group"), "SUCCESS", "x" * 1_000_000)
        app.backend.mark_as_done("small", 1)  # an alarm would refuse it


def test_outage_is_a_recoverable_error(monkeypatch):
    app = make_app(f"kvstore://127.0.0.1:{free_ports(1)[0]}")
    monkeypatch.setitem(Client.__init__.__kwdefaults__, "dial_timeout", 0.05)
    with app.connection_for_write() as connection, pytest.raises(connection.recoverable_connection_errors):
        connection.ensure_connection(max_retries=0, reraise_as_library_errors=False)
    with pytest.raises(exceptions.TimeoutError):
        app.AsyncResult("job").get(timeout=0.01)


def test_password_is_not_shown(kvstore):
    app = make_app(f"kvstore://ann:s3cret@{kvstore},{kvstore}")
    connection = app.connection_for_read().clone()
    stats = connection.info() | {"password": ""}
    assert "s3cret" not in f"{stats} {connection} {app.backend.as_uri()}"
    if VERSION < (5, 7):  # its report cannot parse several ports
        app.conf.result_backend = f"kvstore://ann:s3cret@{kvstore}"
    assert "s3cret" not in app.bugreport()
    assert connection.as_uri(include_password=True) == app.conf.broker_url


@pytest.mark.parametrize("backend", ["", "kvstore.contrib.celery:Backend+"])
def test_pickled_result_has_no_password(monkeypatch, backend):
    url = f"kvstore://ann:s3cret@127.0.0.1:{free_ports(1)[0]}"
    app = make_app(url)
    app.conf.result_backend = backend + url
    monkeypatch.setattr("celery._state._tls.current_app", app)
    pickled = pickle.dumps(app.AsyncResult("job"))
    assert b"s3cret" not in pickled
    assert pickle.loads(pickled).backend.url == url


@pytest.mark.parametrize("has_backend", [False, True])
def test_pickled_result_keeps_its_cluster_under_another_app(monkeypatch, has_backend):
    port, other_port = free_ports(2)
    app = make_app(f"kvstore://127.0.0.1:{port}")
    other = make_app(f"kvstore://ann:s3cret@127.0.0.1:{other_port}")
    if not has_backend:
        other.conf.result_backend = None
    monkeypatch.setattr("celery._state._tls.current_app", other)
    assert pickle.loads(pickle.dumps(app.AsyncResult("job"))).backend.url == app.backend.url


def test_settings_of_the_guide_can_be_printed_in_a_new_process(quiet):
    settings = re.findall(r"```py\n(.*?)```", (ROOT / "docs/guides/celery.md").read_text(), re.DOTALL)[0]
    program = f"{settings}import celery; celery.Celery(config_source='__main__').conf.humanize()"
    subprocess.run([sys.executable, "-c", program], env=os.environ | quiet.environment, check=True)


def test_settings_that_cannot_apply_are_refused(url):
    for app, reason in [
        (make_app(url, broker_use_ssl=True), "kvstores://"),
        (make_app(f"{url};{url}"), "one URL"),
        (make_app(f"{url}/0"), "without a path"),
        (make_app(url, broker_transport_options={"lease_ttl": "10"}), "lease_ttl"),
        (make_app(url, broker_transport_options={"lease_ttl": 0}), "lease_ttl"),
        (make_app(url, broker_transport_options={"max_blocked_seconds": -1}), "max_blocked_seconds"),
        (make_app(url, broker_transport_options={"keep": 1}), "keep"),
        (make_app(url, broker_transport_options={"priority_steps": [0, 9]}), "lowest_priority_first"),
    ]:
        with pytest.raises(ValueError, match=reason):
            app.connection_for_write().connect()
