"""Tests that workflows are refused during a rolling upgrade, and that their fields do not make the members diverge."""

import grpc
import pytest

from kvstore.client import SyncClient, errors, txn
from kvstore.mvcc import schema
from kvstore.pb import tasks_pb2 as pb
from kvstore.pb.keys_pb2 import KeysOp
from tests.e2e.upgrades.clusters import FORMATS, check_all_alike, old_cluster, upgrade
from tests.kvstore.state.workflow_fields import CHECKPOINT, MALFORMED, SIGNAL, encoded
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(400)
RUN = pb.Task(id="run", queue="q", is_workflow=True)
SUBMISSION = pb.TaskSubmitRequest(tasks=[RUN]).SerializeToString()
PUT = KeysOp(request_put={"key": b"forwarded"}).SerializeToString()
COMPLETION = pb.TaskCompleteRequest(id="run", token=1).SerializeToString()


def send(member, method, request):
    """Send an encoded request, as a client does that ignores the feature level. Return the error message, or "OK"."""

    def attempt():
        try:
            member.channel.unary_unary(f"/kvstore.v1.{method}")(request, timeout=60)
        except grpc.RpcError as error:
            return None if error.code() == grpc.StatusCode.UNAVAILABLE else error.details()
        return "OK"

    return wait_for(attempt, f"a response to {method}", timeout=60)


def check_client(member):
    with SyncClient(member.client_url, timeout=60, dial_timeout=60) as client:
        with pytest.raises(errors.UpgradeRequired, match=r"cannot use workflows: .* feature level 5"):
            client.tasks.submit([RUN])
        with pytest.raises(errors.UpgradeRequired, match=r"cannot use signals: .* feature level 5"):
            client.txn(then=[txn.signal("run", "go")])


def check_new_member(member):
    assert "cannot use workflows yet" in send(member, "Tasks/Submit", SUBMISSION)
    assert "this attempt is over" in send(member, "Tasks/Complete", COMPLETION + CHECKPOINT)
    assert "no such workflow run" in send(member, "Keys/Txn", encoded(2, SIGNAL))


def check_old_member(member):
    """An old member ignores the new fields. It forwards those that are not part of a task."""
    assert send(member, "Tasks/Submit", SUBMISSION) == "OK"
    assert send(member, "Keys/Txn", encoded(2, SIGNAL)) != "OK"
    for new in (SIGNAL, MALFORMED):
        assert send(member, "Keys/Txn", encoded(2, PUT + new)) == "OK"
    for new in (CHECKPOINT, MALFORMED):
        assert "this attempt is over" in send(member, "Tasks/Complete", COMPLETION + new)


@pytest.mark.parametrize("store_format", [10, pytest.param(9, marks=pytest.mark.long)])
def test_workflows_are_refused_until_all_members_are_upgraded(make_cluster, store_format):
    with old_cluster(make_cluster, FORMATS[store_format]) as cluster:
        members = cluster.members
        for upgraded, member in enumerate(members):
            for asked in members:
                check_client(asked)
            for asked in members[:upgraded]:
                check_new_member(asked)
            if upgraded:
                # A leader parses what is forwarded to it. For a new one, the signal replaces the put before the log.
                cluster.move_leader(members[0])
                assert "key not found" in send(members[-1], "Keys/Txn", encoded(2, PUT + SIGNAL))
            cluster.move_leader(members[-1])  # only an old leader lets the new fields into the log as they were sent
            for asked in members[upgraded:]:
                check_old_member(asked)
            upgrade(member)
        with SyncClient(cluster.endpoints, timeout=60, dial_timeout=60) as client:
            client.tasks.submit([pb.Task(id="later", queue="q", is_workflow=True)])
            assert [client.tasks.get(id_).is_workflow for id_ in ("run", "later")] == [False, True]
        assert check_all_alike(cluster) == schema.FORMATS[-1]
