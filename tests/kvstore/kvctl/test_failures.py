"""When no member responds or a member rejects a request, kvctl's error states the cause accurately."""

import datetime
import hashlib
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from socket import create_server

import pytest

from kvstore import errors as table
from kvstore.client.errors import from_status
from kvstore.errors import KvError
from kvstore.kvctl.failures import ExitCode, explain
from tests.kvstore.client.clusters import Cluster
from tests.kvstore.kvctl.processes import run
from tests.kvstore.operations.backup.bbolt.files import encode
from tests.support import certificates
from tests.support.ports import free_ports


@contextmanager
def greeting(pair: certificates.Pair) -> Iterator[str]:
    """Yield the URL of a server that only performs a TLS handshake with the given certificate."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(pair.cert, pair.key)
    context.set_alpn_protocols(["h2"])
    with create_server(("127.0.0.1", 0)) as listening:

        def serve() -> None:
            while True:
                try:
                    connection, _ = listening.accept()
                except OSError:
                    return
                with connection, suppress(OSError):
                    context.wrap_socket(connection, server_side=True)

        threading.Thread(target=serve, daemon=True).start()
        yield f"https://127.0.0.1:{listening.getsockname()[1]}"
        listening.shutdown(2)


@pytest.mark.slow
def test_error_names_an_expired_certificate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificates, "VALID", datetime.timedelta(minutes=-1))
    expired = certificates.Authority(tmp_path, "old").sign("server")
    with greeting(expired) as url:
        for subcommand in (["get", "k"], ["endpoint", "status"], ["endpoint", "health"]):
            outcome = run("kvctl", f"--endpoints={url}", f"--cacert={tmp_path / 'old.pem'}", *subcommand)
            assert "certificate has expired" in outcome.error, subcommand


@pytest.mark.slow
def test_error_names_a_refused_connection() -> None:
    [port] = free_ports(1)
    outcome = run("kvctl", f"--endpoints=127.0.0.1:{port}", "--dial-timeout=1s", "get", "k")
    outcome.failed(3, f"127.0.0.1:{port}", "Connection refused", "nothing was sent")


@pytest.mark.parametrize("error", [table.UNHEALTHY, table.NOT_ENOUGH_STARTED, table.CORRUPT], ids=str)
def test_definite_rejection_is_not_reported_as_an_unknown_outcome(error: KvError) -> None:
    failure = explain(from_status(error.code, error.message, mutation=True))
    assert "unknown" not in str(failure)
    assert failure.code is ExitCode.ERROR


def test_a_refusal_that_names_its_cause_gets_no_other_advice() -> None:
    message = f'{table.NO_ROOM}the subscription "mail" has too many unread messages'
    assert str(explain(from_status(table.NO_SPACE.code, message, mutation=True))) == message


@pytest.mark.slow
def test_error_names_the_missing_leader_when_there_is_no_quorum(tmp_path: Path) -> None:
    with Cluster("kvstore", tmp_path) as cluster:
        cluster.kill(0)
        cluster.kill(1)
        outcome = run("kvctl", f"--endpoints={','.join(cluster.endpoints)}", "get", "k")
        outcome.failed(3, f"{cluster.endpoints[2]} has no leader", f"{cluster.endpoints[0]}: ", "refused")


@pytest.mark.slow
def test_snapshot_status_detects_a_corrupt_file(tmp_path: Path) -> None:
    file = tmp_path / "backup.db"
    database = bytearray(encode({b"key": {b"\0" * 7 + b"\2_" + b"\0" * 8: b"value"}}))
    digest = hashlib.sha256(database).digest()
    file.write_bytes(database + digest)
    assert b", 2, 1, " in run("kvctl", "snapshot", "status", str(file)).ok()
    database[database.rindex(b"value")] ^= 1
    file.write_bytes(database + digest)
    run("kvctl", "snapshot", "status", str(file)).failed(1, "is corrupt", "SHA-256")
